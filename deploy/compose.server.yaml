# An aggregation server. See deploy/containers.md.
name: foedus-server

services:
  server:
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
    # Memory use grows with the model, so there is no default limit.
    mem_limit: ${FOEDUS_MEMORY:-0}
    pids_limit: 8192
    ulimits:
      nofile: 65536
    # Longer than drain_seconds, so that transfers in progress can finish.
    stop_grace_period: 60s
    command: [server, up]
    environment:
      FOEDUS_SERVER: /var/lib/foedus
    ports: ["${FOEDUS_PORT:-443}:8443"]
    volumes: ["home:/var/lib/foedus"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:8444/readyz', timeout=3)"]
      start_period: 5m

volumes:
  home: {}
