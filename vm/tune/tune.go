package tune

import (
	_ "embed"
	"strings"
	"unicode"
)

//go:embed tune.sh
var tuneScript string

// Script returns the shell script that adapts an imported Linux guest. It must run as root in the guest.
// With dryRun it changes nothing.
func Script(dryRun bool) string {
	if dryRun {
		return "dry=1\n" + tuneScript
	}
	return "dry=\n" + tuneScript
}

// StepResult is the result of one step of the script that adapts an imported Linux guest to its new
// virtual hardware.
type StepResult struct {
	Name  string `json:"name"`
	State string `json:"state"` // fine, changed, wanted (in a dry run) or failed
	Text  string `json:"text"`
}

// ParseOutput extracts the step results from the output of the script.
func ParseOutput(output string) []StepResult {
	steps := []StepResult{}
	for line := range strings.Lines(output) {
		line = strings.Join(strings.FieldsFunc(line, func(r rune) bool { return !unicode.IsPrint(r) }), "")
		if fields := strings.SplitN(line, " ", 4); len(fields) == 4 && fields[0] == "tune:" {
			steps = append(steps, StepResult{fields[1], fields[2], fields[3]})
		}
	}
	return steps
}

// IsVirtioReady reports whether the results of the post-import tuning script show that the guest
// can boot from virtio disks and find its NICs.
func IsVirtioReady(steps []StepResult) bool {
	good := map[string]bool{}
	for _, s := range steps {
		good[s.Name] = s.State == "fine" || s.State == "changed"
	}
	return good["drivers"] && good["fstab"] && good["root"] && good["network"]
}
