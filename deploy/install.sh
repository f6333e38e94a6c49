#!/bin/sh
# Installs Quorate from a release archive: the programs, shell completions and the manual page.
#
#   sh install.sh [FILE | URL]
#
# Without an argument, the script looks for this architecture's archive in its own directory, and otherwise downloads it
# from the release that published the script. It verifies the archive against the SHA256SUMS file next to it.
# PREFIX sets the installation directory; the default is /usr/local for root, and ~/.local for other users.
set -eu

# deploy/release fills these in.
version=''
release_url=''

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# fetch FILE-OR-URL TO
fetch() {
    case "$1" in
    https://* | http://*)
        if command -v curl >/dev/null; then
            curl --fail --silent --show-error --location --output "$2" "$1"
        elif command -v wget >/dev/null; then
            wget -q -O "$2" "$1"
        else
            fail "downloading needs curl or wget; or download the archive yourself, and pass its path"
        fi
        ;;
    *) cp "$1" "$2" ;;
    esac
}

# Everything is in a function, so that a partly downloaded script does nothing.
main() {
    [ "$(uname -s)" = Linux ] || fail "release archives exist only for Linux; on other systems, use the container image"
    name="quorate-$version-linux-$(uname -m).tar.gz"
    if [ "$#" -gt 0 ]; then
        source="$1"
    elif [ -f "$(dirname "$0")/$name" ]; then
        source="$(dirname "$0")/$name"
    elif [ -n "$release_url" ]; then
        source="$release_url/$name"
    else
        fail "specify the archive: sh install.sh quorate-VERSION-linux-$(uname -m).tar.gz"
    fi
    prefix="${PREFIX:-$(if [ "$(id -u)" = 0 ]; then echo /usr/local; else echo "$HOME/.local"; fi)}"
    mkdir -p "$prefix/bin" || fail "cannot write to $prefix; run this as root, or set PREFIX"
    # Unpack on the same file system, so that a running program can be replaced atomically.
    work="$(mktemp -d "$prefix/bin/.quorate.XXXXXX")" || fail "cannot write to $prefix; run this as root, or set PREFIX"
    trap 'rm -rf "$work"' EXIT

    fetch "$source" "$work/archive" || fail "cannot get $source"
    sums="$(dirname "$source")/SHA256SUMS"
    if [ -f "$source" ] && [ ! -f "$sums" ]; then
        echo "warning: $sums does not exist, so the archive was not verified" >&2
    else
        fetch "$sums" "$work/sums" || fail "cannot get $sums"
        sum="$(sha256sum <"$work/archive" | cut -d' ' -f1)"
        grep -qxF "$sum  $(basename "$source")" "$work/sums" || fail "$source does not match $sums; download both again"
    fi
    mkdir "$work/files"
    tar -xzof "$work/archive" -C "$work/files" --strip-components=1 || fail "$source is not a Quorate release archive"
    installed="$("$work/files/bin/quorate" --version)" || fail "the program in the archive does not run on this machine; check that the archive is for $(uname -m)"

    mkdir -p "$prefix/share"
    cp -R "$work/files/share/." "$prefix/share/"
    mv -f "$work/files/bin/"* "$prefix/bin/"
    echo "installed $installed in $prefix/bin; try it with: quorate up"
    case ":$PATH:" in
    *":$prefix/bin:"*) ;;
    *) echo "add $prefix/bin to your PATH first" ;;
    esac
}

main "$@"
