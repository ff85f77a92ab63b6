#!/bin/sh
# Builds the manual in target/book, and checks its links. Links to the rest of the repository lead to this checkout, or to SOURCE_URL, under which a
# forge shows the repository's files.
set -eu
cd "$(dirname "$0")/.."
source=${SOURCE_URL:-file://$(pwd | sed 's/ /%20/g')}
pages=target/book-pages
rm -rf "$pages"
mkdir -p "$pages"
cp -R docs/*.md docs/pictures docs/reference "$pages"
sed -Ei "s,\]\(\.\./,]($source/,g; s,\]\((spec|development)/,]($source/docs/\1/,g" "$pages"/*.md
sed -Ei "s,\]\(\.\./\.\./,]($source/,g; s,\]\(\.\./(spec|development)/,]($source/docs/\1/,g" "$pages"/reference/*.md
MDBOOK_BOOK__SRC=../$pages "$(tests/support/install/tool.sh mdbook)/mdbook" build docs
# The page for a missing address has links that only a web server resolves.
"$(tests/support/install/tool.sh lychee)/lychee" --offline --include-fragments --no-progress --exclude-path 404.html 'target/book/**/*.html'
