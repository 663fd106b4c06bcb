#!/bin/sh
# Registers a new init script as disabled. A script that is already registered keeps its links.
for argument; do
	shift
	[ "$argument" != defaults ] || argument=defaults-disabled
	set -- "$@" "$argument"
done
exec /usr/sbin/update-rc.d "$@"
