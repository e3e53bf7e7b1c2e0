#!/usr/bin/env bash
#
# Replaces scp on hosts without an SSH server: scp -r HOST:PATH DESTINATION
#
# /srv/disks/HOST is a link to the files that HOST has written.

set -euo pipefail

cp "$1" "/srv/disks/${2/:/}" "$3"
