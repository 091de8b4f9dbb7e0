"""Control messages over MQTT: the embedded broker, links to others, who is on the network."""
