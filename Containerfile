# The coeld image, for x86-64 and arm64. See docs/containers.md.
#   podman build --format docker -t coeld .     (Podman's default format drops the health check)
#   docker build -f Containerfile -t coeld .
ARG BASE=debian:trixie-slim

FROM ${BASE} AS runtime
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
        ca-certificates libstdc++6 python3 tini \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 1000 --user-group --home-dir /data --no-create-home coeld \
 && install -d -o coeld -g coeld /data

FROM runtime AS tools
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
        gcc git libc6-dev python3-venv \
 && python3 -m venv /tools
COPY coeld/constraints.txt /tools/
ENV PIP_CONSTRAINT=/tools/constraints.txt
RUN /tools/bin/pip install --no-cache-dir setuptools versioningit
WORKDIR /source

FROM tools AS libraries
COPY pyproject.toml ./
RUN python3 -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' \
        >requirements.txt \
 && python3 -m venv --without-pip /opt/coeld \
 && /tools/bin/pip --python /opt/coeld/bin/python install --no-cache-dir -r requirements.txt

# One layer fills build/objects, so that a change of Python source does not compile the kernels.
FROM tools AS package
COPY pyproject.toml setup.py ./
COPY scripts/version.py scripts/
COPY coeld/engine/model/native/allreduce coeld/engine/model/native/allreduce
COPY coeld/engine/model/native/attention coeld/engine/model/native/attention
COPY coeld/engine/model/native/kernels coeld/engine/model/native/kernels
COPY coeld/engine/model/native/operators coeld/engine/model/native/operators
COPY coeld/engine/model/native/support coeld/engine/model/native/support
RUN /tools/bin/python setup.py --quiet build_ext
COPY . ./
RUN /tools/bin/pip wheel --no-build-isolation --no-deps --no-index --wheel-dir /wheel . \
 && python3 -m venv --without-pip /opt/coeld \
 && /tools/bin/pip --python /opt/coeld/bin/python install --no-deps --no-index /wheel/*.whl

FROM runtime
COPY --from=libraries /opt/coeld /opt/coeld
ENV PATH=/opt/coeld/bin:/usr/local/bin:/usr/bin:/bin \
    HOME=/data \
    LANG=C.UTF-8 \
    COELD_DEVICE_STATE_DIR=/data/state \
    COELD_DEVICE_STORE_DIR=/data/store \
    COELD_API_SOCKET=/tmp/coeld.sock \
    COELD_API_TCP_PORT=8000 \
    COELD_API_LISTEN=0.0.0.0
USER 1000:1000
WORKDIR /data
VOLUME /data
EXPOSE 8000/tcp 1884/tcp
HEALTHCHECK --interval=30s --timeout=15s --start-period=60s CMD ["coeld", "health"]
# tini reaps orphans, and lets SIGTERM end a daemon that has not set up its handlers yet.
ENTRYPOINT ["tini", "-s", "--", "coeld"]
CMD ["up"]
COPY --from=package /opt/coeld /opt/coeld
