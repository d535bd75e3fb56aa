#!/bin/sh
# `make book`: renders docs/ as HTML at target/book/docs/index.html. It fails if a link is broken.
set -eu
cd "$(dirname "$0")/.."
tools/install.sh book
rm -rf target/book
"$(ls -d "$PWD"/.tools/mdbook-*)" build
# mdBook copies the first page to index.html, where its relative links would break.
first_page=$(sed -n 's/^- \[.*\](\(.*\)\.md)$/\1.html/p' docs/SUMMARY.md | head -n 1)
echo "<!DOCTYPE html><meta http-equiv=refresh content='0; url=$first_page'><a href='$first_page'>Documentation</a>" \
    >target/book/docs/index.html
# Copy the files outside docs/ that the pages link to.
for path in agent/agent.example.yaml cli/config.example.yaml examples packaging/prometheus; do
    mkdir -p "target/book/$(dirname "$path")"
    cp -r "$path" "target/book/$path"
done
python3 tools/links.py target/book/docs
echo "the book is at target/book/docs/index.html"
