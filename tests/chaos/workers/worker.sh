#!/usr/bin/env bash
# The shell worker of the chaos test. ../README.md describes what every worker does.
# With the arguments `handle PATTERN` it is the command of `--serve`, and otherwise reads commands.
export LC_ALL=C

record() { # EVENT ID [JSON]
  local line="$EPOCHREALTIME $CHAOS_WORKER $1 $2 ${3:-"{}"}"
  # The shell writes a long line in pieces, and another worker's line could land between them.
  if [ ${#line} -lt 1000 ]; then
    echo "$line"
  else
    dd obs=1048576 <<< "$line" 2> /dev/null
  fi >> "$CHAOS_LEDGER"
}

seconds() { printf '%d.%03d' $(($1 / 1000)) $(($1 % 1000)); } # MILLISECONDS

call() { # VERB TIMEOUT OPTION ACTION POOL PLAN...
  local id=$6 report status
  local command=("$GRAPEVINE" "$1" --json --timeout "$2ms" "chaos:$4,pool:$5")
  command+=("{\"plan\":\"${*:6}\",${CHAOS_DATA:1}")
  case $3 in
    idempotent | detached | prior) command+=("--$3") ;;
    shard) command+=(--shard "$id") ;;
    cancel) command=(timeout 0.05 "${command[@]}") ;;
  esac
  record issued "$id"
  report=$("${command[@]}" 2> /dev/null | sed 's/,"padding":"x*"//'; exit "${PIPESTATUS[0]}")
  status=$?
  if [ "$status" = 124 ]; then report='{"canceled":true}'; fi
  record ended "$id" "${report//$'\n'/ }"
  return "$status"
}

handle() { # PATTERN
  local message id behavior number rest
  read -r message
  message=${message#*'"plan":"'}
  read -r id behavior number rest <<< "${message%%'"'*}"
  local fields="\"id\":\"$id\",\"by\":\"$CHAOS_WORKER\",\"pattern\":\"$1\""
  record started "$id" "{\"pattern\":\"$1\"}"
  trap "record finished $id" EXIT
  case $behavior in
    sleep | late | hang) sleep "$(seconds "$number")" ;;
    fail | refuse) exit 1 ;;
    fail-on) if [ "$rest" = "$CHAOS_WORKER" ]; then exit 1; else sleep 0.02; fi ;;
    hang-on)
      if [ "$rest" != "$CHAOS_WORKER" ]; then number=20; fi
      sleep "$(seconds "$number")"
      ;;
    throw)
      record finished "$id"
      printf '\xff\0' >&2
      kill -KILL $$
      ;;
    large | oversized)
      printf '{%s,"padding":"' "$fields"
      head -c "$number" /dev/zero | tr '\0' x
      echo '"}'
      return
      ;;
    unencodable) printf '\xff' ;;
    nest)
      sleep "$(seconds "$number")"
      call $rest || exit 1
      ;;
  esac
  echo "{$fields}"
}

operate() { # VERB ID KEY
  local command report
  case $1 in
    set) command=(shared set "$3" "$2") ;;
    delete) command=(shared delete "$3") ;;
    list) command=(shared list) ;;
    publish) command=(publish chaos "$2") ;;
  esac
  local errors=$TMPDIR/shell.errors
  if ! report=$("$GRAPEVINE" "${command[@]}" --json 2> "$errors"); then
    cat "$errors" >&2
    # The CLI prints no JSON unless an agent has responded.
    if grep -qE 'there is no control socket|no agent is listening' "$errors"; then
      report='{"error":{"code":"no_agent","not_run":true}}'
    fi
    report=${report:-'{"error":{"code":"failed"}}'}
  fi
  record done "$2" "${report//$'\n'/ }"
}

watch() {
  local line
  while read -r line; do record changed - "$line"; done
}

subscribe() {
  local line
  # The command doesn't say when its subscription is in effect, but its first line proves it.
  read -r line
  record subscribed -
  record delivered - "$line"
  while read -r line; do record delivered - "$line"; done
}

if [ "$1" = handle ]; then
  handle "$2"
else
  export GRAPEVINE_CONTROL=$CHAOS_CONTROL
  record following -
  "$GRAPEVINE" shared watch --json | watch &
  "$GRAPEVINE" subscribe chaos --json | subscribe &
  exec {operations}> >(while read -r command; do operate $command; done)
  record ready -
  while read -r command; do
    case ${command%% *} in
      set | delete | list | publish) echo "$command" >&"$operations" ;;
      *) call $command & ;;
    esac
  done
fi
