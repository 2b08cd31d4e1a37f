#!/bin/sh
# Removes machine-specific data before an image is taken. provision.sh runs this script.
set -eu

# Remove the configuration, secrets, state and recordings, because each machine from the image is a new node.
find /etc/mtxfleet /var/lib/mtxfleet /etc/mtxfleet-lb /var/lib/mtxfleet-lb /var/lib/mtxfleet-balancer /var/lib/mediamtx \
    /var/lib/private/mtxfleet-logs -mindepth 1 -delete 2>/dev/null || true
rm -f /etc/ssh/ssh_host_*_key /etc/ssh/ssh_host_*_key.pub /var/lib/dbus/machine-id /var/lib/systemd/random-seed
# cloud-init installs the users' SSH keys again on each new machine.
if command -v cloud-init >/dev/null; then
    rm -f /root/.ssh/authorized_keys /home/*/.ssh/authorized_keys
fi
rm -f /root/.bash_history /home/*/.bash_history
rm -rf /var/log/journal/*
find /var/log -type f -exec truncate --size=0 {} +
