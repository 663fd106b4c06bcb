package cli

import (
	"strings"

	"github.com/urfave/cli/v2"
)

// renamedFlags maps the former names of flags to their current names. The former names keep
// working, but are not declared as aliases, which would widen every line of the help.
var renamedFlags = map[string]string{
	"apart-from": "anti-affinity",
	"for":        "duration",
	"hot-set":    "activity-log",
	"screen":     "vnc",
	"settle":     "failback-delay",
	"silence":    "hang-timeout",
}

// withCurrentFlagName rewrites arg if it uses the former name of one of flags.
func withCurrentFlagName(flags []cli.Flag, arg string) string {
	name, _, _ := strings.Cut(strings.TrimLeft(arg, "-"), "=")
	if current, ok := renamedFlags[name]; ok && findFlag(flags, current) != nil {
		return strings.Replace(arg, name, current, 1)
	}
	return arg
}
