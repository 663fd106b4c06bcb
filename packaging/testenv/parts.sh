#!/usr/bin/env bash
# parts.sh run PART...: makes each part that has not yet passed for the current tree, continues after a failure, and lists the results.
# parts.sh list PART...: only lists the results.
# A part is a make target. A+B runs two parts at once, B at idle priority. The exit status is 0 if all parts have passed.
set -euo pipefail
results=.cache/parts
trap 'exit 130' INT # an interrupted make sometimes exits by itself, and Bash would then continue

# tree_id identifies the content of all files that Git does not ignore, and the settings that change what a part tests.
# It uses a temporary index and object directory, so the repository does not change.
tree_id() (
	objects=$(git rev-parse --path-format=absolute --git-path objects)
	scratch=$(mktemp -d)
	trap 'rm -rf "$scratch"' EXIT
	export GIT_INDEX_FILE=$scratch/index GIT_OBJECT_DIRECTORY=$scratch GIT_ALTERNATE_OBJECT_DIRECTORIES=$objects
	tree=$(git read-tree HEAD && git add --all && git write-tree) || exit
	{ echo "$tree"; env | sed -nE '/^(VMCTL_\w+|GOFLAGS|RUN|KVM|CHAOS|POWERCUTS|SWEEP)=/p' | sort; } | sha256sum | cut -c1-12
)

# state_of TREE PART prints the state and the seconds of the part's last attempt.
state_of() { cat "$results/$1/$2.state" 2>/dev/null || echo pending; }

record() { echo "$2" >"$1.new" && mv "$1.new" "$1.state"; }

# run_part PART [COMMAND PREFIX...]
run_part() {
	local part=$1 tree state file began=$SECONDS
	shift
	tree=$(tree_id)
	file=$results/$tree/$part
	read -r state _ < <(state_of "$tree" "$part")
	[ "$state" != passed ] || return 0
	mkdir -p "$results/$tree"
	[ "$state" != failed ] || mv --backup=numbered "$file.log" "$file.failed.log"
	record "$file" unfinished
	echo "$(date +%T) $part has started; its log is $file.log"
	"$@" make --no-print-directory -j1 "$part" >"$file.log" 2>&1 </dev/null 9>&- && state=passed || state=failed
	[ "$(tree_id)" = "$tree" ] || state=outdated # the part has tested a mixture of two trees
	record "$file" "$state $((SECONDS - began))"
	[ "$state" != failed ] || { grep -E '^\s*--- FAIL|^FAIL|^panic:' "$file.log" || tail "$file.log"; } | sed -n '1,20s/^/    /p'
	echo "$(date +%T) $part: $state"
}

run() {
	local group
	mkdir -p $results
	exec 9>$results/lock
	flock -n 9 || { echo "another run uses $results; wait until it has ended" >&2; exit 1; }
	for group; do
		if [[ $group == *+* ]]; then
			# A pipeline, because Bash lets a background job ignore Ctrl-C.
			{ run_part "${group#*+}" chrt --idle 0 >&3 | run_part "${group%+*}"; } 3>&1
		else
			run_part "$group"
		fi
	done
	echo
}

list() {
	local tree part state seconds earlier passed=0 total=0
	tree=$(tree_id)
	set -- ${*//+/ }
	for part; do
		read -r state seconds < <(state_of "$tree" "$part")
		[ "$state" != passed ] || passed=$((passed + 1))
		total=$((total + ${seconds:-0}))
		earlier=$(compgen -G "$results/$tree/$part.failed.log*" | wc -l || true)
		printf '%-26s %-10s %8s' "$part" "$state" "${seconds:+$seconds s}"
		[ "$earlier" = 0 ] || printf '   earlier failures: %d' "$earlier"
		echo
	done
	echo "$passed of $# parts have passed for this tree; the parts took $((total / 60)) minutes, and their logs are in $results/$tree"
	[ $passed = $# ]
}

case ${1-} in
run) run "${@:2}"; list "${@:2}" ;;
list) list "${@:2}" ;;
*) echo "usage: $0 run|list PART..." >&2; exit 2 ;;
esac
