#!/bin/sh
# lighttpd serves the old contents of a file for up to a second after another process has replaced the file.
#
# lighttpd caches the metadata and the open descriptor of a file that it has served until the next second of its clock
# (server.stat-cache-engine, `simple` by default). If a directory is written both over WebDAV and directly on disk, a
# client's read-modify-write can overwrite a newer change. If-Match does not help, because the ETag is equally stale.
# Changes made over WebDAV are visible immediately.
#
# Workaround: a server-side COPY reads the current file, so COPY it to a new name and GET the copy.
#
# Observed with Debian 12's lighttpd 1.4.69, for 20 files that were each replaced right after a GET: most plain GETs
# returned the old contents, and no GET of a copy did.
#
# Needs lighttpd, lighttpd-mod-webdav and curl.
set -eu
tmp=$(mktemp -d)
server=
trap 'kill "$server" 2>/dev/null || true; rm -rf "$tmp"' EXIT
trap 'exit 130' INT TERM
port=$((20000 + $$ % 10000))
url=http://127.0.0.1:$port
mkdir "$tmp/root"
cat >"$tmp/conf" <<CONF
server.modules = ("mod_webdav")
server.document-root = "$tmp/root"
server.bind = "127.0.0.1"
server.port = $port
webdav.activate = "enable"
CONF
/usr/sbin/lighttpd -D -f "$tmp/conf" 2>/dev/null &
server=$!
curl -s -o /dev/null --retry 50 --retry-connrefused --retry-delay 0 --retry-max-time 30 "$url/"

stale_gets=0 stale_copies=0
for n in $(seq 20); do
    echo old >"$tmp/root/$n"
    curl -s -o /dev/null "$url/$n"
    echo new >"$tmp/new"
    mv "$tmp/new" "$tmp/root/$n"
    [ "$(curl -s "$url/$n")" = new ] || stale_gets=$((stale_gets + 1))
    curl -s -o /dev/null -X COPY -H "Destination: $url/$n.copy" "$url/$n"
    [ "$(curl -s "$url/$n.copy")" = new ] || stale_copies=$((stale_copies + 1))
done
echo "stale responses: $stale_gets with GET, $stale_copies with COPY and GET"
[ "$stale_gets" -ge 10 ] && [ "$stale_copies" = 0 ] || { echo "the behaviour has changed"; exit 1; }
