# An mtxfleet node, consisting of the agent, its relay and MediaMTX on the host network. See docs/deploy/containers.md.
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
    stop_grace_period: 2m
    volumes:
      - config:/etc/mtxfleet:ro
      - recordings:/var/lib/mediamtx

  # Pulls a distribution node's streams, and keeps them running while the agent restarts. It is idle on an ingestion node.
  relay:
    image: localhost/mtxfleet
    user: mtxfleet
    network_mode: host
    restart: always
    command: mtxfleet node-relay
    stop_grace_period: 2m
    ulimits:
      nofile: 65536
    volumes:
      - state:/var/lib/mtxfleet

  agent:
    image: localhost/mtxfleet
    user: mtxfleet
    network_mode: host
    restart: always
    # Stopping this container drains the node. If the other two are stopped at the same time, they wait for that drain.
    command: tini -- mtxfleet agent --drain-on-sigterm 110s
    stop_grace_period: 2m
    depends_on:
      - mediamtx
      - relay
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
