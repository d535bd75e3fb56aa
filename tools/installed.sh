#!/bin/sh
# Tests the packages from `make dist`, which are in /dist, on a Debian system without Rust or the source code. It
# installs them, uses them as an ordinary user, reinstalls them and removes them. tools/fresh.sh creates that system.
set -eux
useradd -m -s /bin/bash you
as_user() { setpriv --reuid you --regid you --init-groups env HOME=/home/you USER=you PATH="$PATH" "$@"; }
# Install from the tarball, without root.
as_user sh /dist/install.sh --prefix /home/you/.local
as_user /home/you/.local/bin/morpheus --version
as_user rm -r /home/you/.local
# A file with the wrong digest must not be installed.
cp -r /dist /damaged
for archive in /damaged/*.tar.gz; do echo >>"$archive"; done
if as_user sh /damaged/install.sh --prefix /home/you/.local; then
    echo "install.sh accepted a damaged archive" >&2
    exit 1
fi
[ ! -e /home/you/.local ]
apt-get update -q >/dev/null
sh /dist/install.sh >/dev/null
as_user morpheus --version
"/usr/lib/morpheus/forest-agent-$(uname -m)" --version
as_user morpheus plant local medium --name grove
as_user morpheus status grove
as_user morpheus grow grove --nodes 1
apt-get install -y -q --reinstall /dist/*_"$(dpkg --print-architecture)".deb >/dev/null
as_user morpheus status grove
as_user morpheus teardown grove --yes
as_user bash -c '. /usr/share/bash-completion/completions/morpheus && complete -p morpheus'
printf 'forest_id: grove\nnode_id: grove-node-1\n' >/tmp/agent.yaml
forest-agent check --config /tmp/agent.yaml || true
# A configuration that was never applied must not prevent the removal of the package.
mkdir -p /etc/morpheus
cp /tmp/agent.yaml /etc/morpheus/agent.yaml
apt-get remove -y -q forest-agent morpheus >/dev/null
[ ! -e /usr/bin/morpheus ]
[ -e /etc/morpheus/agent.yaml ]
# A purge must not delete data without confirmation.
sh /dist/install.sh forest-agent >/dev/null
DEBIAN_FRONTEND=noninteractive apt-get purge -y -q forest-agent >/dev/null
[ -e /etc/morpheus/agent.yaml ]
sh /dist/install.sh forest-agent >/dev/null
echo 'forest-agent forest-agent/delete-data boolean true' | debconf-set-selections
DEBIAN_FRONTEND=noninteractive apt-get purge -y -q forest-agent >/dev/null
[ ! -e /etc/morpheus ]
