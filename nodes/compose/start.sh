#!/bin/sh
# Starts the site $SITE of compose.yaml with these flags of `p2pcodistill node`. It swaps public identities with $PEERS through
# a shared folder, where people at real sites would send them to each other.
set -eu
public=${PUBLIC_FOLDER:-/var/tmp}

p2pcodistill keygen "$SITE" > "$public/$SITE.new"
mv "$public/$SITE.new" "$public/$SITE"
for peer in $PEERS; do
    [ -s "$public/$peer" ] || echo "waiting for the public identity of $peer"
    until [ -s "$public/$peer" ]; do sleep 1; done
    set -- "$@" --peers "$peer=tcp://$peer:5600#$(cat "$public/$peer")"
done
exec p2pcodistill node --name "$SITE" --listen tcp://0.0.0.0:5600 "$@"
