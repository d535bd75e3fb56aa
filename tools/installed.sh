#!/bin/sh
# On a Debian without Rust and without a clone: the packages of `make dist`, which lie in /dist, are installed, used by an
# ordinary user as README says, installed again, and removed. tools/fresh.sh makes such a machine.
set -eux
useradd -m -s /bin/bash you
as_you() { setpriv --reuid you --regid you --init-groups env HOME=/home/you USER=you PATH="$PATH" "$@"; }
# typed COMMAND…: by that user; what is shown is kept.
typed() {
    printf '$ %s\n' "$*" >>/transcript.txt
    as_you "$@" >/said 2>&1 || { cat /said; exit 1; }
    # Without what `set -x` says of it.
    { sed '/^+ /d' /said; echo; } | tee -a /transcript.txt
}
# Without root, from the archive.
typed sh /dist/install.sh --prefix /home/you/.local
typed /home/you/.local/bin/morpheus --version
as_you rm -r /home/you/.local
# Not what this script was made with: nothing is installed.
cp -r /dist /damaged
echo >>"$(echo /damaged/*.tar.gz)"
! as_you sh /damaged/install.sh --prefix /home/you/.local
[ ! -e /home/you/.local ]
apt-get update -q >/dev/null
sh /dist/install.sh >/dev/null
typed morpheus --version
typed morpheus plant local medium --name grove
typed morpheus status grove
typed morpheus grow grove --nodes 1
apt-get install -y -q --reinstall /dist/*.deb >/dev/null
typed morpheus status grove
typed morpheus teardown grove --yes
as_you bash -c '. /usr/share/bash-completion/completions/morpheus && complete -p morpheus'
printf 'forest_id: grove\nnode_id: grove-node-1\n' >/tmp/agent.yaml
forest-agent check --config /tmp/agent.yaml || true
# Settings that were never put in force keep nobody from removing the package.
mkdir -p /etc/morpheus
cp /tmp/agent.yaml /etc/morpheus/agent.yaml
apt-get remove -y -q forest-agent morpheus >/dev/null
[ ! -e /usr/bin/morpheus ]
[ -e /etc/morpheus/agent.yaml ]
# What nobody has agreed to is not deleted.
sh /dist/install.sh forest-agent >/dev/null
DEBIAN_FRONTEND=noninteractive apt-get purge -y -q forest-agent >/dev/null
[ -e /etc/morpheus/agent.yaml ]
sh /dist/install.sh forest-agent >/dev/null
echo 'forest-agent forest-agent/delete-data boolean true' | debconf-set-selections
DEBIAN_FRONTEND=noninteractive apt-get purge -y -q forest-agent >/dev/null
[ ! -e /etc/morpheus ]
