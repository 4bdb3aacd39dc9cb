# Three nodes on one machine: to try coord, and for applications on this machine.  See deploy/README.md.
name: coord

x-node: &node
  image: coord
  build: { context: .., dockerfile: deploy/Dockerfile }
  env_file: [.env] # What `coord init n1 n2 n3` prints.  A node finds itself there by its host name.
  environment:
    COORD_CONSOLE: https://127.0.0.1:7490 # The web page of a node links to it.
  read_only: true
  tmpfs: [/tmp]
  restart: unless-stopped
  # Unlike the image's own check, this one fails if a node knows no leader or still catches up.  So others can wait for the cluster.
  healthcheck:
    test: [CMD, python3, /opt/coord/healthcheck.py, /readyz]
    interval: 5s
    timeout: 8s
    start_period: 90s

services:
  n1:
    <<: *node
    hostname: n1
    volumes: ["n1:/var/lib/coord"]
    ports: ["127.0.0.1:7480:7480"] # The web page.
  n2:
    <<: *node
    hostname: n2
    volumes: ["n2:/var/lib/coord"]
  n3:
    <<: *node
    hostname: n3
    volumes: ["n3:/var/lib/coord"]
  console:
    image: coord
    build: { context: .., dockerfile: deploy/Dockerfile }
    command: [console, --listen, ":7490"] # Visitors log in with COORD_ADMIN_URL.
    env_file: [.env]
    ports: ["127.0.0.1:7490:7490"]
    read_only: true
    tmpfs: [/tmp]
    restart: unless-stopped
    healthcheck:
      test: [CMD, python3, /opt/coord/healthcheck.py, /livez, ":7490"]
      interval: 15s
      timeout: 8s
      start_period: 30s

volumes:
  n1:
  n2:
  n3:
