#!/bin/sh
# Apache 2.4.72 ignores If-Unmodified-Since on WebDAV PUT and DELETE requests.
#
# A client that shares a file with other writers makes its PUT conditional. It uses If-Match when the ETag is strong.
# For a second or two after a change, Apache returns a weak ETag, which never satisfies If-Match, so the client uses
# If-Unmodified-Since instead. Apache 2.4.68 returns 412 if that date is before the last change, as RFC 9110 (13.1.4)
# requires. Apache 2.4.72, a Debian 12 security update, performs the request and returns 204. GET still returns 412, so
# probing with GET does not detect the problem.
#
# Workaround: check the file immediately before writing it, or wait until its ETag is strong.
#
# Observed with Debian's apache2-bin 2.4.68-1~deb12u1 and 2.4.72-1~deb12u1:
#
#     2.4.68  PUT 412  DELETE 412  GET 412
#     2.4.72  PUT 204  DELETE 204  GET 412
#
# Needs Debian 12's apt-get with the security repository, and curl. As root, it also needs unshare.
set -eu
tmp=$(mktemp -d)
trap 'kill "$server" 2>/dev/null || true; rm -rf "$tmp"' EXIT
trap 'exit 130' INT TERM
server=
port=$((20000 + $$ % 10000))
url=http://127.0.0.1:$port/note.txt

# status METHOD [CURL_OPTION...]: prints the HTTP status of a request that requires the file to be older than 2020.
status() {
    method=$1
    shift
    curl -s -o /dev/null -w '%{http_code}' -X "$method" -H 'If-Unmodified-Since: Wed, 01 Jan 2020 00:00:00 GMT' "$@" "$url"
}

# probe VERSION: prints how that version of Apache responds.
probe() {
    dir=$tmp/$1
    mkdir -p "$dir/root" "$dir/package"
    (cd "$dir" && apt-get -q -o APT::Sandbox::User=root download "apache2-bin=$1-1~deb12u1" >/dev/null &&
        dpkg-deb -x ./*.deb package)
    modules=$dir/package/usr/lib/apache2/modules
    {
        echo "ServerRoot $dir"
        echo "ServerName localhost"
        echo "PidFile pid"
        echo "ErrorLog error.log"
        echo "Listen 127.0.0.1:$port"
        for module in mpm_event authz_core dav dav_fs; do
            echo "LoadModule ${module}_module $modules/mod_$module.so"
        done
        echo "DavLockDB $dir/locks"
        echo "DocumentRoot $dir/root"
        printf '<Directory %s/root>\nDav on\nRequire all granted\n</Directory>\n' "$dir"
    } >"$dir/apache.conf"
    # Apache refuses to serve as root.
    as_user=
    [ "$(id -u)" != 0 ] || as_user="unshare --user --map-user=1000 --map-group=1000"
    $as_user "$dir/package/usr/sbin/apache2" -f "$dir/apache.conf" -DFOREGROUND &
    server=$!
    curl -s -o /dev/null --retry 50 --retry-connrefused --retry-delay 0 --retry-max-time 30 -T "$0" "$url"
    echo "$1  PUT $(status PUT -d new)  DELETE $(status DELETE)  GET $(curl -s -o /dev/null -T "$0" "$url"; status GET)"
    kill "$server"
    wait "$server" || true
}

expected='2.4.68  PUT 412  DELETE 412  GET 412
2.4.72  PUT 204  DELETE 204  GET 412'
actual=$(probe 2.4.68; probe 2.4.72)
echo "$actual"
[ "$actual" = "$expected" ] || { echo "the behaviour has changed; expected:"; echo "$expected"; exit 1; }
