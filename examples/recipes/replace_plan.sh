#!/usr/bin/env bash
#
# Moves a plan's customers to another plan at the end of their billing periods. Needs jq, and is safe to repeat.
#
#   tallykeep plans put studio pro-2027 minute=600 credits=800
#   examples/recipes/replace_plan.sh studio pro pro-2027

set -euo pipefail

if [ $# != 3 ]; then
  echo "usage: $0 TYPE OLD_PLAN NEW_PLAN" >&2
  exit 2
fi

# A customer can have only one pending plan, so skip those who have cancelled or are moving to another plan.
tallykeep terms list "$1" --json |
  jq -j --arg type "$1" --arg old "$2" --arg new "$3" '.identifiers[] | select((.pendingPlan // .).plan == $old)
    | "--at=\(.pendingPlan.time // "period-end")\u0000--\u0000\($type)\u0000\(.identifier)\u0000\($new)\u0000"' |
  xargs -0 -r -n 5 tallykeep terms plan
