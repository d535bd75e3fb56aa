#!/bin/sh
# Pebble 2.4.0 rejects a correct CSR for a public IPv4 and a public IPv6 address.
#
# A server with both addresses orders one certificate for them (RFC 8738), and lists both in its CSR. Pebble validates
# both, and then responds to the finalization that the CSR lacks the IPv4 address. It sorts the addresses of the order and
# of the CSR by their bytes, and compares them in pairs. An IPv4 address has 16 bytes in the order and 4 in the CSR, so the
# two lists can differ in their order. The loopback pair passes, and so does an IPv4 address whose first byte is lower than
# that of the IPv6 address. Tests on one machine therefore seldom meet this.
#
# Workaround: give the test's hosts IPv4 addresses in 10.0.0.0/8, or only one address family.
#
# Observed with Debian's pebble 2.4.0+ds1-2+b4:
#
#     127.0.0.1 ::1: issued
#     10.0.0.1 2001:db8::1: issued
#     203.0.113.1 2001:db8::1: CSR is missing Order IP "203.0.113.1"
#
# Needs Debian 12's apt-get, openssl, curl, and Python 3 with pip. Pebble skips the validation, so it contacts no address.
set -eu
tmp=$(mktemp -d)
trap 'kill "$server" 2>/dev/null || true; rm -rf "$tmp"' EXIT
trap 'exit 130' INT TERM
server=
port=$((20000 + $$ % 10000))
directory=https://127.0.0.1:$port/dir

cd "$tmp"
apt-get -q -o APT::Sandbox::User=root download pebble=2.4.0+ds1-2+b4 >/dev/null
dpkg-deb -x ./*.deb package
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --target client acme==4.1.1

openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:127.0.0.1 \
    -keyout key.pem -out cert.pem 2>/dev/null
cat >pebble.json <<END
{"pebble": {"listenAddress": "127.0.0.1:$port", "certificate": "cert.pem", "privateKey": "key.pem"}}
END
PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 \
    package/usr/bin/pebble -config pebble.json >pebble.log 2>&1 &
server=$!
curl -s -o /dev/null --cacert cert.pem --retry 50 --retry-connrefused --retry-max-time 30 "$directory"

cat >order.py <<'END'
import ipaddress, pathlib, sys

import josepy
from acme import challenges, client, crypto_util, messages
from cryptography.hazmat.primitives.asymmetric import rsa

account_key = josepy.JWKRSA(key=rsa.generate_private_key(65537, 2048))
network = client.ClientNetwork(account_key, verify_ssl="cert.pem")
acme = client.ClientV2(client.ClientV2.get_directory(sys.argv[1], network), network)
acme.new_account(messages.NewRegistration.from_data(terms_of_service_agreed=True))

for pair in ["127.0.0.1 ::1", "10.0.0.1 2001:db8::1", "203.0.113.1 2001:db8::1"]:
    addresses = [ipaddress.ip_address(text) for text in pair.split()]
    order = acme.new_order(crypto_util.make_csr(pathlib.Path("key.pem").read_bytes(), ipaddrs=addresses))
    for authorization in order.authorizations:
        for challenge in authorization.body.challenges:
            if isinstance(challenge.chall, challenges.HTTP01):
                acme.answer_challenge(challenge, challenge.response(account_key))

    try:
        acme.poll_and_finalize(order)
        print(f"{pair}: issued")
    except messages.Error as error:
        print(f"{pair}: {error.detail}")
END

expected='127.0.0.1 ::1: issued
10.0.0.1 2001:db8::1: issued
203.0.113.1 2001:db8::1: CSR is missing Order IP "203.0.113.1"'
actual=$(PYTHONPATH=client python3 -W ignore order.py "$directory")
echo "$actual"
[ "$actual" = "$expected" ] || { echo "the behaviour has changed; expected:"; echo "$expected"; exit 1; }
