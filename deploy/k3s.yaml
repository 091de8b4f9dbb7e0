# One coeld device on every node. It needs the Secret coeld-token. See docs/containers.md.
apiVersion: v1
kind: Service
metadata:
  name: coeld
spec:
  # Headless: the name resolves to all pods, also to those that have not started yet.
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: coeld
  ports:
    - {name: swarm, port: 1884}
    - {name: http, port: 8000}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: coeld
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: coeld
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 100%              # from 0.6.0 on, 1 upgrades node by node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: coeld
    spec:
      # Activations then avoid the overlay network, and coeld can choose among the node's adapters.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsUser: 1000
        runAsGroup: 1000
        runAsNonRoot: true
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The kubelet creates a hostPath for root, and fsGroup does not apply to it.
        - name: own-data
          image: localhost/coeld:latest
          imagePullPolicy: IfNotPresent
          command: [chown, "1000:1000", /data]
          workingDir: /
          securityContext:
            runAsUser: 0
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /data}
      containers:
        - name: coeld
          image: localhost/coeld:latest
          imagePullPolicy: IfNotPresent
          env:
            - name: COELD_DEVICE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - {name: COELD_SWARM_TOKEN_FILE, value: /etc/coeld-token/token}
            - {name: COELD_SWARM_NEIGHBOURS, value: coeld}
            # Set this to at least 15 % of the largest disk; 20 GB suits 128 GB. Below 5 % free, k3s
            # evicts pods, also those of other applications, until 15 % are free.
            - {name: COELD_DEVICE_DISK_FREE_MB, value: "20000"}
            - {name: COELD_MODEL_INSTALL, value: granite-3.1-1b-a400m}
          ports:
            - {name: swarm, containerPort: 1884}
            - {name: http, containerPort: 8000}
          resources:
            # The memory budget follows the limit, so the scheduler has to reserve all of it.
            requests: {cpu: "1", memory: 6Gi}
            limits: {memory: 6Gi}
          # No probe waits for a model: that loads only when enough pods run.
          startupProbe:
            exec: {command: [coeld, health]}
            timeoutSeconds: 15
            periodSeconds: 5
            failureThreshold: 36
          livenessProbe:
            exec: {command: [coeld, health]}
            timeoutSeconds: 15
            periodSeconds: 30
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /etc/coeld-token, readOnly: true}
      volumes:
        - name: data
          hostPath: {path: /var/lib/coeld-k3s, type: DirectoryOrCreate}
        - name: tmp
          emptyDir: {}
        - name: token
          secret: {secretName: coeld-token, defaultMode: 0440}
