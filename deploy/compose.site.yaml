# A hospital's site. Set the variables in deploy/.env, as deploy/containers.md shows.
name: foedus-site

services:
  site:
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
    # DataLoader workers and NCCL exchange tensors through /dev/shm. Too little gives "Bus error".
    shm_size: 16g
    # The limit counts threads, and each rank and each data worker has its own pools of them.
    pids_limit: 32768
    stop_grace_period: 60s
    # The dashboard listens only on 127.0.0.1, which a published port cannot reach.
    network_mode: host
    # A container that starts before its storage is mounted sees an empty folder for as long as it runs.
    # Exit in that case, because Docker binds the folders again at each restart.
    entrypoint:
      - sh
      - -c
      - |
        for folder in /srv/tasks /srv/data /srv/models; do
          if ! ls -AU $$folder | grep -q .; then
            echo "$$folder is empty or unreadable; check that its storage is mounted on the host" >&2
            exit 1
          fi
        done
        exec foedus "$$@"
      - sh
    command: [site, up, --dashboard]
    environment:
      FOEDUS_SITE: /var/lib/foedus
      https_proxy:
      no_proxy:
      SSL_CERT_FILE:
    group_add: ["${FOEDUS_GROUP:-10001}"]
    # Keep the short syntax, which creates a missing folder. Docker does not retry a container that it fails to start.
    volumes:
      - home:/var/lib/foedus
      - ${FOEDUS_TASKS:-/dev/null}:/srv/tasks:ro
      - ${FOEDUS_DATA:-/dev/null}:/srv/data:ro
      - ${FOEDUS_MODELS:-/dev/null}:/srv/models:ro

volumes:
  home: {}
