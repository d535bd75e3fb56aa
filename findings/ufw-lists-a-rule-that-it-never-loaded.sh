#!/bin/sh
# ufw saves a rule before it loads it into the kernel. If it is killed in between, `ufw status` lists the rule and a
# second `ufw allow` skips it, although it has no effect until `ufw reload`. The agent therefore lets a slow ufw finish.
#
# Observed with ufw 0.36.2. It needs root and ufw, and runs in private namespaces. It exits with 0 if ufw still does this.
set -eu
[ "${1-}" = inside ] || exec unshare --mount --net sh "$0" inside
mount -t tmpfs tmpfs /run
cp -a /etc/ufw /run/config
mount --bind /run/config /etc/ufw
ufw --version | head -n 1
ufw --force reset >/dev/null
ufw --force enable
rule="allow proto tcp from 192.0.2.1 to any port 8222"
is_loaded() { iptables -S ufw-user-input | grep -q 8222; }

# Run the unchanged ufw, and end it just before the first program that it starts after saving the rule.
# shellcheck disable=SC2086 # a list of words
/usr/bin/python3 - "$(command -v ufw)" $rule <<'EOF'
import os, runpy, sys

def interrupt(event, _):
    if event == "subprocess.Popen" and "8222" in open("/etc/ufw/user.rules").read():
        os._exit(0)

sys.addaudithook(interrupt)
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
EOF

ufw status | grep 8222
# shellcheck disable=SC2086
ufw $rule | grep Skipping
if is_loaded; then
    echo "the kernel has the rule, so ufw has changed"
    exit 1
fi
ufw reload
is_loaded
echo "the kernel got the rule only from the reload"
