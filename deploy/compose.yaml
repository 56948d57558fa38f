# A trial federation on one machine: a server and sites, each with its own volume.
# Sites must join before they can start. See deploy/containers.md.
name: foedus

x-foedus: &foedus
  image: foedus:0.9.0
  pull_policy: never
  init: true
  restart: unless-stopped
  logging:
    driver: local
    options: {max-size: 20m, max-file: "5"}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  pids_limit: 512
  # Longer than drain_seconds, so that transfers in progress can finish.
  stop_grace_period: 60s

x-site: &site
  <<: *foedus
  command: [site, up, --home, /var/lib/foedus]
  mem_limit: 2g
  # DataLoader workers and NCCL exchange tensors through /dev/shm, for which Docker's default of 64 MB is too small.
  shm_size: 1g
  # The limit counts threads, and each rank and each data worker has its own pools of them.
  pids_limit: 8192
  networks: [federation]
  depends_on:
    server:
      condition: service_healthy

services:
  server:
    <<: *foedus
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command: [server, up, /var/lib/foedus]
    mem_limit: 1g
    networks: [federation]
    volumes: ["server:/var/lib/foedus"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:8444/readyz', timeout=3)"]
      interval: 5s
      timeout: 4s
      retries: 3
      start_period: 30s

  site-1:
    <<: *site
    volumes: ["site-1:/var/lib/foedus"]

  site-2:
    <<: *site
    volumes: ["site-2:/var/lib/foedus"]

  site-3:
    <<: *site
    volumes: ["site-3:/var/lib/foedus"]

  # Without the profile, `up` starts three sites.
  site-4:
    <<: *site
    profiles: [quickstart]
    volumes: ["site-4:/var/lib/foedus"]

  # For `docker compose run`. Its volume holds the roster key and the study, where the server cannot read them.
  operator:
    <<: *foedus
    profiles: [operator]
    command: [run, ls]
    restart: "no"
    mem_limit: 2g
    networks: [federation]
    environment:
      FOEDUS_OPERATOR: /srv/server/operator
      FOEDUS_ROSTER_KEY: /var/lib/foedus/roster.key
    volumes: ["operator:/var/lib/foedus", "server:/srv/server"]

networks:
  federation: {}

volumes:
  server: {}
  site-1: {}
  site-2: {}
  site-3: {}
  site-4: {}
  operator: {}
