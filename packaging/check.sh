#!/usr/bin/env bash
# Quick checks of the package, the image and the template: shell scripts, package contents, and the hardening of the
# systemd units. The slow checks, which boot virtual machines, are in `make image-test`.
set -euo pipefail
cd "$(dirname "$0")/.."

# The maximum exposure score from `systemd-analyze security`, in tenths. 0 is fully locked down, and 100 is
# unrestricted.
max_exposure=30

failed() {
    echo "$1" >&2
    exit 1
}

shellcheck packaging/debian/{postinst,prerm,postrm}

for test in tests.packaging.{template,provision,logs_conf}_test tests.guides.scripts_test; do
    output=$(python3 -Bm "$test" 2>&1) || failed "$output"
done
command -v curl >/dev/null || tests/setup/notes.sh skipped "provisioning by URL" "no curl"

if command -v dpkg-deb >/dev/null; then
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    touch "$directory/mtxfleet_0.0.1_$(dpkg --print-architecture).deb"
    # Any executable will do as the program for this check. Its large section shows that size does not stop the build.
    truncate --size=100M "$directory/zeros"
    objcopy --add-section .padding="$directory/zeros" /bin/true "$directory/large"
    cat "$directory/large" - <<<agent/cluster/registry/src/lib.rs >"$directory/program" && chmod +x "$directory/program"
    package=$(packaging/deb.sh "$directory/program" "$directory" 2>/dev/null) || failed "cannot build the package"
    [ "$(echo "$directory"/*.deb)" = "$package" ] || failed "packages of other releases were not removed next to $package"
    contents=$(dpkg-deb --contents "$package")
    for path in usr/bin/mtxfleet usr/lib/mtxfleet/migrate-logs-conf \
        etc/mtxfleet/ usr/lib/sysusers.d/mtxfleet.conf usr/share/doc/mtxfleet/{config,runbook}.md \
        usr/lib/systemd/system/{mtxfleet,mtxfleet-doorman,mediamtx}{,@}.service \
        usr/lib/systemd/system/mtxfleet-{init,lb,balancer,after-boot,drain-at-shutdown}.service; do
        grep -q " root/root .* \./$path\$" <<<"$contents" || failed "$package lacks $path, or root does not own it"
    done
    second=$(dpkg-deb --fsys-tarfile "$package" | tar -xO ./usr/lib/systemd/system/mtxfleet@.service)
    grep -q '^PropagatesReloadTo=mtxfleet-doorman@%i\.service$' <<<"$second" ||
        failed "mtxfleet@.service reloads the wrong instance of mtxfleet-doorman"
    grep -q '^After=.* mediamtx@%i\.service' <<<"$second" || failed "mtxfleet@.service is not ordered after its own MediaMTX"
else
    tests/setup/notes.sh skipped "Debian package" "no dpkg-deb"
fi

if systemd-analyze security --offline=true packaging/systemd/mtxfleet.service >/dev/null 2>&1; then
    for unit in packaging/systemd/*.service; do
        systemd-analyze security --no-pager --offline=true --threshold="$max_exposure" "$unit" >/dev/null 2>&1 ||
            failed "$unit is more exposed than $max_exposure: $(systemd-analyze security --no-pager --offline=true "$unit" | tail -1)"
    done
    # Report only unparsable lines. Ignore complaints that the programs are not installed here.
    wrong=$(systemd-analyze verify --man=no packaging/systemd/* 2>&1 | grep '/packaging/systemd/[^ ]*:[0-9]*: ' || true)
    [ -z "$wrong" ] || failed "$wrong"
else
    tests/setup/notes.sh skipped "hardening of the units" "needs systemd-analyze 250 or newer"
fi

if command -v promtool >/dev/null; then
    # Put the alert rules next to the configuration, as the runbook describes.
    beside=$(mktemp -d)
    cp docs/ref/alerts.yml "$beside"
    sed -n '/^ *...yaml$/,/^ *...$/{//!p}' docs/operate/monitoring.md >"$beside/prometheus.yml"
    output=$(promtool check config "$beside/prometheus.yml" 2>&1) || failed "promtool rejects the runbook's configuration: $output"
    rm -r "$beside"
else
    tests/setup/notes.sh skipped "promtool check config" "no promtool (Debian has it in prometheus); the names in the rules are still tested"
fi

if command -v packer >/dev/null; then
    for file in packer/*.hcl; do
        packer fmt -check "$file" >/dev/null || failed "$file is not formatted: run packer fmt"
    done
    export AWS_EC2_METADATA_DISABLED=true
    given=(-var package=/bin/true -var mediamtx=/bin/true)
    if [[ $(CHECKPOINT_DISABLE=1 packer version) == *' v1.6.'* ]]; then
        packer validate "${given[@]}" packer/mtxfleet.pkr.hcl
        # Also validate newer.pkr.hcl, after removing the settings that Packer 1.6 does not support.
        known=$(mktemp -d)
        cp packer/* "$known"
        sed -i '/^packer {/,/^}/d; /imds_support/d; /metadata_options {/,/}/d' "$known/newer.pkr.hcl"
        packer validate "${given[@]}" "$known"
        rm -r "$known"
    else
        # A full validation would need the Amazon plugin.
        packer validate -syntax-only "${given[@]}" packer
    fi
else
    tests/setup/notes.sh skipped "packer validate" "packer is not installed"
fi
