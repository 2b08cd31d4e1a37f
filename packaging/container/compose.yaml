# An mtxfleet node, consisting of the agent and MediaMTX on the host network. See docs/guide/images.md.
name: mtxfleet

services:
  mediamtx:
    image: localhost/mtxfleet
    user: mediamtx
    network_mode: host
    restart: always
    working_dir: /var/lib/mediamtx
    # Exits when MediaMTX does, or when the agent requests a restart by creating the file `restart`
    # (mediamtx.restart_command).
    command:
      - sh
      - -c
      - |
        rm -f restart
        mediamtx /etc/mtxfleet/mediamtx.yml &
        trap "kill $$!; wait" TERM
        while kill -0 $$! && ! test -e restart; do sleep 1; done
        kill $$! && timeout 5 tail --pid=$$! -f /dev/null
    volumes:
      - config:/etc/mtxfleet:ro
      - recordings:/var/lib/mediamtx

  agent:
    image: localhost/mtxfleet
    user: mtxfleet
    network_mode: host
    restart: always
    command: mtxfleet agent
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
