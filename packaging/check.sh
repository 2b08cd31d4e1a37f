#!/usr/bin/env bash
# The quick check of package, image and template: scripts, contents, and how hardened the units are. The long ones are machines that
# boot (make image-test).
set -euo pipefail
cd "$(dirname "$0")/.."

# `systemd-analyze security`, in tenths: from 0, where everything is forbidden, to 100.
most_exposed=30

skipped() {
    echo "skipped: $1" >&2
    if [ -n "${MTXFLEET_TEST_NOTES:-}" ]; then
        echo "skipped: $1" >>"$MTXFLEET_TEST_NOTES"
    fi
}
failed() {
    echo "$1" >&2
    exit 1
}

shellcheck packaging/debian/{postinst,prerm,postrm}

for test in packaging/tests/{template,provision,logs_conf}_test.py; do
    said=$(python3 "$test" 2>&1) || failed "$said"
done
command -v curl >/dev/null || skipped "provisioning by URL: no curl"

if command -v dpkg-deb >/dev/null; then
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    touch "$folder/mtxfleet_0.0.1_$(dpkg --print-architecture).deb"
    # What the program is makes no difference here.
    cat /bin/true - <<<agent/cluster/registry/src/lib.rs >"$folder/program" && chmod +x "$folder/program"
    package=$(packaging/deb.sh "$folder/program" "$folder" 2>/dev/null) || failed "no package is made"
    [ "$(echo "$folder"/*.deb)" = "$package" ] || failed "packages of other releases are left beside $package"
    contents=$(dpkg-deb --contents "$package")
    for path in usr/bin/mtxfleet usr/lib/mtxfleet/migrate-logs-conf \
        etc/mtxfleet/ usr/lib/sysusers.d/mtxfleet.conf usr/share/doc/mtxfleet/{config,runbook}.md \
        usr/lib/systemd/system/{mtxfleet,mtxfleet-doorman,mediamtx}{,@}.service \
        usr/lib/systemd/system/mtxfleet-{init,lb,balancer,drain-at-shutdown}.service; do
        grep -q " root/root .* \./$path\$" <<<"$contents" || failed "$package has no $path of root's"
    done
    second=$(dpkg-deb --fsys-tarfile "$package" | tar -xO ./usr/lib/systemd/system/mtxfleet@.service)
    grep -q '^PropagatesReloadTo=mtxfleet-doorman@%i\.service$' <<<"$second" ||
        failed "a second node's agent reloads the doorman of the first"
else
    skipped "Debian package: no dpkg-deb"
fi

if systemd-analyze security --offline=true packaging/systemd/mtxfleet.service >/dev/null 2>&1; then
    for unit in packaging/systemd/*.service; do
        systemd-analyze security --no-pager --offline=true --threshold="$most_exposed" "$unit" >/dev/null 2>&1 ||
            failed "$unit is more exposed than $most_exposed: $(systemd-analyze security --no-pager --offline=true "$unit" | tail -1)"
    done
    # Lines that it does not understand; that the programs are not installed here is no fault.
    wrong=$(systemd-analyze verify --man=no packaging/systemd/* 2>&1 | grep '/packaging/systemd/[^ ]*:[0-9]*: ' || true)
    [ -z "$wrong" ] || failed "$wrong"
else
    skipped "hardening of the units: no systemd-analyze that reads files (250 or newer)"
fi

if command -v promtool >/dev/null; then
    # With the rules beside it, as the runbook has it.
    beside=$(mktemp -d)
    cp docs/ref/alerts.yml "$beside"
    sed -n '/^...yaml$/,/^...$/{//!p}' docs/guide/health.md >"$beside/prometheus.yml"
    said=$(promtool check config "$beside/prometheus.yml" 2>&1) || failed "promtool refuses the runbook's configuration: $said"
    rm -r "$beside"
else
    skipped "promtool check config: no promtool (Debian has it in prometheus); the rules' names are tested all the same"
fi

if command -v packer >/dev/null; then
    for file in packer/*.hcl; do
        packer fmt -check "$file" >/dev/null || failed "packer fmt $file changes it"
    done
    export AWS_EC2_METADATA_DISABLED=true
    given=(-var package=/bin/true -var mediamtx=/bin/true)
    if [[ $(CHECKPOINT_DISABLE=1 packer version) == *' v1.6.'* ]]; then
        packer validate "${given[@]}" packer/mtxfleet.pkr.hcl
        # The other file, without what only newer ones know.
        known=$(mktemp -d)
        cp packer/* "$known"
        sed -i '/^packer {/,/^}/d; /imds_support/d; /metadata_options {/,/}/d' "$known/newer.pkr.hcl"
        packer validate "${given[@]}" "$known"
        rm -r "$known"
    else
        # More needs Amazon's plugin.
        packer validate -syntax-only "${given[@]}" packer
    fi
else
    skipped "packer validate: no packer"
fi
