# Three nodes behind HAProxy, watched by Prometheus. README.md says how to start it.

x-node: &node
  image: tertulia
  build:
    context: ..
    dockerfile: docker/Dockerfile
  restart: unless-stopped
  # Longer than running requests get.
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-settings: &settings
  TERTULIA_SECRET: ${TERTULIA_SECRET:?README.md says how to make one}
  TERTULIA_CLUSTER__SEEDS: node-1:7421,node-2:7421,node-3:7421
  TERTULIA_CLUSTER__BOOTSTRAP_EXPECT: "3"
  TERTULIA_CLUSTER__LISTEN: 0.0.0.0:7421
  TERTULIA_HTTP__LISTEN: 0.0.0.0:7420
  TERTULIA_HTTP__CERTIFICATE_NAMES: node-1,node-2,node-3
  # For Prometheus. Ports are published on this machine's loopback alone; elsewhere give it an API key instead.
  TERTULIA_HTTP__METRICS: all

services:
  node-1:
    <<: *node
    environment:
      <<: *settings
      TERTULIA_CLUSTER__ADVERTISE: node-1:7421
      TERTULIA_HTTP__ADVERTISE: node-1:7420
    volumes: ["node-1:/data"]
  node-2:
    <<: *node
    environment:
      <<: *settings
      TERTULIA_CLUSTER__ADVERTISE: node-2:7421
      TERTULIA_HTTP__ADVERTISE: node-2:7420
    volumes: ["node-2:/data"]
  node-3:
    <<: *node
    environment:
      <<: *settings
      TERTULIA_CLUSTER__ADVERTISE: node-3:7421
      TERTULIA_HTTP__ADVERTISE: node-3:7420
    volumes: ["node-3:/data"]

  # Writes down what clients of the nodes trust, and ends.
  trust:
    <<: *node
    restart: "no"
    environment:
      TERTULIA_SECRET: ${TERTULIA_SECRET}
      TERTULIA_HTTP__CERTIFICATE_NAMES: node-1,node-2,node-3
    entrypoint: ["sh", "-c", "tertulia ca > /trust/ca.pem"]
    healthcheck: { disable: true }
    volumes: ["trust:/trust"]

  haproxy:
    image: haproxy:2.6
    restart: unless-stopped
    depends_on: { trust: { condition: service_completed_successfully } }
    ports: ["127.0.0.1:7400:7400"]
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro", "trust:/trust:ro"]

  prometheus:
    image: prom/prometheus:v2.53.0
    restart: unless-stopped
    depends_on: { trust: { condition: service_completed_successfully } }
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus.yml:/etc/prometheus/prometheus.yml:ro", "trust:/trust:ro"]

volumes:
  node-1:
  node-2:
  node-3:
  trust:
