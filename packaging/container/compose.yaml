# An mtxfleet node, consisting of the agent and MediaMTX on the host network. See docs/deploy/containers.md.
name: mtxfleet

services:
  mediamtx:
    image: localhost/mtxfleet
    user: mediamtx
    network_mode: host
    restart: always
    working_dir: /var/lib/mediamtx
    # Restarts MediaMTX when the agent creates the file `restart` (mediamtx.restart_command).
    command: mtxfleet run-mediamtx /etc/mtxfleet/mediamtx.yml
    volumes:
      - config:/etc/mtxfleet:ro
      - recordings:/var/lib/mediamtx

  agent:
    image: localhost/mtxfleet
    user: mtxfleet
    network_mode: host
    restart: always
    # `docker compose stop` and `down` drain the node. MediaMTX stops afterwards, because the agent depends on it.
    command: tini -- mtxfleet agent --drain-on-sigterm 110s
    stop_grace_period: 2m
    depends_on:
      - mediamtx
    environment:
      MTXFLEET_SUPERVISOR: compose
    ulimits:
      nofile: 65536
    volumes:
      - config:/etc/mtxfleet
      - recordings:/var/lib/mediamtx
      - state:/var/lib/mtxfleet

volumes:
  config:
  recordings:
  state:
