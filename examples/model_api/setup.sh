#!/usr/bin/env bash
#
# The operator's part: stores the policy and its plans, which is safe to repeat. With a file name, also creates the
# application's token, and writes its connection string to that file. A cluster without tokens needs none.
#
#   examples/model_api/setup.sh [FILE]

set -euo pipefail

tallykeep policy put models minute=60/1m tokens=0/month,metered,alert-remaining=200 >/dev/null
tallykeep plans put models free tokens=1000 >/dev/null
tallykeep plans put models pro minute=600 tokens=10000 >/dev/null
tallykeep plans put models pay-as-you-go minute=600 tokens=10000,soft >/dev/null

if [ $# != 0 ]; then
  tallykeep tokens create model-api --scope check --scope billing --connection-string --to "$1"
fi
