# Fourteen nodes, three metadata replicas and a gateway, to try on one machine. Everybody knows these keys: keep nothing there that matters.
#
#   ./package --only oci && podman load -i target/dist/tenfour-0.5.0-amd64.oci.tar      or: skopeo copy oci-archive:… docker-daemon:tenfour:0.5.0
#   docker compose up -d
#   docker compose exec meta-1 tenfour admin lay-groups --config /etc/tenfour/cluster.toml
#   AWS_ACCESS_KEY_ID=trial AWS_SECRET_ACCESS_KEY=trial-secret aws --endpoint-url http://localhost:9000 s3 mb s3://first
name: tenfour

x-process: &process
  image: ${TENFOUR_IMAGE:-tenfour:0.5.0}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 1m
  configs:
    - {source: cluster, target: /etc/tenfour/cluster.toml}
    - {source: key, target: /etc/tenfour/cluster.key}
    - {source: credentials, target: /etc/tenfour/credentials}
x-node: &node
  <<: *process
  command: [node]

services:
  meta-1: {<<: *process, command: [meta], hostname: meta-1, volumes: ["meta-1:/var/lib/tenfour"]}
  meta-2: {<<: *process, command: [meta], hostname: meta-2, volumes: ["meta-2:/var/lib/tenfour"]}
  meta-3: {<<: *process, command: [meta], hostname: meta-3, volumes: ["meta-3:/var/lib/tenfour"]}
  node-1: {<<: *node, hostname: node-1, volumes: ["node-1:/var/lib/tenfour"]}
  node-2: {<<: *node, hostname: node-2, volumes: ["node-2:/var/lib/tenfour"]}
  node-3: {<<: *node, hostname: node-3, volumes: ["node-3:/var/lib/tenfour"]}
  node-4: {<<: *node, hostname: node-4, volumes: ["node-4:/var/lib/tenfour"]}
  node-5: {<<: *node, hostname: node-5, volumes: ["node-5:/var/lib/tenfour"]}
  node-6: {<<: *node, hostname: node-6, volumes: ["node-6:/var/lib/tenfour"]}
  node-7: {<<: *node, hostname: node-7, volumes: ["node-7:/var/lib/tenfour"]}
  node-8: {<<: *node, hostname: node-8, volumes: ["node-8:/var/lib/tenfour"]}
  node-9: {<<: *node, hostname: node-9, volumes: ["node-9:/var/lib/tenfour"]}
  node-10: {<<: *node, hostname: node-10, volumes: ["node-10:/var/lib/tenfour"]}
  node-11: {<<: *node, hostname: node-11, volumes: ["node-11:/var/lib/tenfour"]}
  node-12: {<<: *node, hostname: node-12, volumes: ["node-12:/var/lib/tenfour"]}
  node-13: {<<: *node, hostname: node-13, volumes: ["node-13:/var/lib/tenfour"]}
  node-14: {<<: *node, hostname: node-14, volumes: ["node-14:/var/lib/tenfour"]}
  gateway:
    <<: *process
    command: [gateway]
    hostname: gateway
    ports: ["127.0.0.1:9000:9000"]

volumes:
  meta-1:
  meta-2:
  meta-3:
  node-1:
  node-2:
  node-3:
  node-4:
  node-5:
  node-6:
  node-7:
  node-8:
  node-9:
  node-10:
  node-11:
  node-12:
  node-13:
  node-14:

configs:
  cluster: {file: cluster.toml}
  key: {file: cluster.key}
  credentials: {file: credentials}
