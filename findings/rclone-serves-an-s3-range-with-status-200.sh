#!/bin/sh
# `rclone serve s3` answers a GET with a Range header with status 200 instead of 206, although it sends only the range.
#
# By RFC 9110, status 200 means that the server has ignored the range and sends the whole object. A client that follows
# that takes a part for the whole, or refuses the response, as the object_store crate does. So ranged reads and resumed
# downloads fail against this server only.
#
# Workaround: treat a 200 that has a Content-Range header as a 206.
#
# Observed with rclone 1.73.3 from conda-forge, for bytes 100 to 199 of an object of 3,000 bytes:
#   200, Content-Range: bytes 100-199/3000, 100 bytes
#
# Needs micromamba and curl.
set -eu
tmp=$(mktemp -d)
server=
trap 'kill "$server" 2>/dev/null || true; rm -rf "$tmp"' EXIT
trap 'exit 130' INT TERM
micromamba create --quiet --yes --no-rc --root-prefix "$tmp/cache" --prefix "$tmp/env" \
    --override-channels --channel conda-forge rclone=1.73.3 >/dev/null
mkdir -p "$tmp/root/bucket"
head -c 3000 /dev/zero >"$tmp/root/bucket/object"
address=127.0.0.1:$((20000 + $$ % 10000))
"$tmp/env/bin/rclone" serve s3 --config "$tmp/rclone.conf" --addr "$address" "$tmp/root" 2>/dev/null &
server=$!

seen=$(curl -s -o /dev/null --retry 30 --retry-connrefused --retry-delay 1 -H 'Range: bytes=100-199' \
    -w '%{http_code}, Content-Range: %header{content-range}, %{size_download} bytes' "http://$address/bucket/object")
echo "$seen"
[ "$seen" = "200, Content-Range: bytes 100-199/3000, 100 bytes" ] || { echo "the behaviour has changed"; exit 1; }
