#!/bin/sh
# Converts one stream of a backup to the layout of `nats stream backup`. See docs/guides/backup.md.
#
#   sh extract-backup.sh MANIFEST STREAM DIRECTORY
#
# It needs jq, age, and backup.key in the current directory. The server would restore an incomplete stream without an
# error, so every file is checked.
set -eu
manifest=$1 stream=$2 out=$3
files=$(jq -er --arg name "$stream" '
  def file($name; $digest): "\(.copied_by)/\(.index) \($name) \($digest.sha256)";
  .streams[] | select(.name == $name) |
    file("backup.json"; .metadata),
    file("start.s2"; .archive),
    (.split.ranges[]? | file("\(.contents.first_seq).s2"; .file)),
    (select(.split) | file("end.s2"; .split["end"]))' "$manifest")
mkdir "$out"
echo "$files" | while read -r prefix name digest; do
  file=$(ls "$(dirname "$manifest")/data/$prefix"-*."$name.age")
  echo "$digest  $file" | sha256sum --check --quiet
  [ "$name" = backup.json ] || name=stream.tar.s2
  age --decrypt -i backup.key "$file" >> "$out/$name"
done
