#!/bin/sh
name='/jobs/clean' ttl=30 wait=0 # in whole seconds; ttl must be at least 15
set -- echo clean                # the command

url=${API:?}/locks/$(printf %s "$name" | od -An -v -tx1 | tr -d '\n' | tr ' ' %)
key=$(cat /proc/sys/kernel/random/uuid) || exit # the same key gets the same lock
job=
clock() { read -r now _ </proc/uptime && now=${now%.*}; }
fail() { printf '%s: %s\n' "$name" "$2" >&2; exit "$1"; }
field() { printf %s "$body" | jq -r --arg name "$name" "$1"; }
is_refusal() { case $status in 429) false ;; [34]??) true ;; *) false ;; esac; }

send() { # METHOD QUERY TIMEOUT. The pipe keeps the token out of `ps`.
  clock
  body=$(printf '%s\n' "Idempotency-Key: $key" \
    ${API_TOKEN:+"Authorization: Bearer $API_TOKEN"} |
    curl -q -gsS -X "$1" -m "$3" -H @- ${API_CA:+--cacert "$API_CA"} \
      -w '%{http_code}' "$url?$2") || body=000
  status=${body#"${body%???}"} body=${body%???}
  [ "$status" = 200 ] && valid=$(field '.valid_for | floor') && [ "$valid" ] &&
    renew_at=$((now + valid / 5)) &&
    stop_at=$((now + valid - 4)) # the command has the last seconds to stop
}

finish() {
  trap '' HUP INT TERM
  [ "$job" ] && { kill "$job"; wait "$job"; kill -s KILL -- "-$job"; } 2>/dev/null
  send DELETE "lease=$lease" 10 # or the lease expires
}

clock
end=$((now + wait))
for attempt in 1 2 3 4 5; do
  send POST "ttl=$ttl&wait=$wait" $((wait + 10)) && break
  if is_refusal || [ "$attempt" = 5 ]; then
    fail $((status == 423 ? 75 : 1)) "HTTP $status $body"
  fi
  sleep 1
  clock
  wait=$((end > now ? end - now : 0))
done
lease=$(field .lease) token=$(field .token)
trap finish EXIT
trap 'exit 1' HUP INT TERM
trap '' TSTP # Ctrl-Z would stop the renewals, but not the command
[ "$(field '.path == $name')" = true ] || fail 1 "got the lock $(field .path)"
clock
[ "$now" -lt "$stop_at" ] || fail 1 'the lock was granted too late'

# `timeout` passes SIGTERM on to the command and its children, also if this script dies.
COORD_FENCING_TOKEN=$token setpriv --pdeathsig TERM timeout -k 2 0 "$@" &
job=$!
while clock && [ "$now" -lt "$stop_at" ] && ! is_refusal; do
  kill -0 "$job" 2>/dev/null || { wait "$job"; exit; }
  if [ "$now" -lt "$renew_at" ]; then
    sleep 0.2
  else
    renew_at=$((now + 1))
    send PUT "lease=$lease" $(((stop_at - now + 1) / 2))
  fi
done
fail 76 'the lock is lost'
