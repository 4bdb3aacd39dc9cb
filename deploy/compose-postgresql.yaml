# Two nodes that keep their data in a PostgreSQL.  One works, and the other stands by.  See deploy/README.md.
name: coord-postgresql

x-node: &node
  image: coord
  build: { context: .., dockerfile: deploy/Dockerfile }
  env_file: [.env] # What `coord init n1 n2` prints.  A node finds itself there by its host name.
  environment:
    # To use a PostgreSQL that you already run, write its URL here, and delete the service `database`.
    COORD_ENGINE: postgresql://postgres@database/postgres
    COORD_CONSOLE: https://127.0.0.1:7490 # The web page of a node links to it.
  read_only: true
  tmpfs: [/tmp]
  restart: unless-stopped
  # A node that stands by is ready, too.
  healthcheck:
    test: [CMD, python3, /opt/coord/healthcheck.py, /readyz]
    interval: 5s
    timeout: 8s
    start_period: 90s

services:
  n1:
    <<: *node
    hostname: n1
    ports: ["127.0.0.1:7480:7480"] # The web page.
  n2:
    <<: *node
    hostname: n2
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
  database:
    image: postgres:17
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust # No password, because only containers of this network can connect.
    volumes: ["database:/var/lib/postgresql/data"]
    restart: unless-stopped

volumes:
  database:
