package convert

import (
	_ "embed"
	"strings"
	"unicode"
)

//go:embed tune.sh
var script string

// Script is for root's shell in the guest. A dry one changes nothing.
func Script(dry bool) string {
	if dry {
		return "dry=1\n" + script
	}
	return "dry=\n" + script
}

// Step is one thing that the script has seen to.
type Step struct {
	Name  string `json:"name"`
	State string `json:"state"` // fine, changed, wanted (in a dry run) or failed
	Text  string `json:"text"`
}

// Read finds the steps in what the script wrote.
func Read(said string) []Step {
	steps := []Step{}
	for line := range strings.Lines(said) {
		line = strings.Join(strings.FieldsFunc(line, func(r rune) bool { return !unicode.IsPrint(r) }), "")
		if words := strings.SplitN(line, " ", 4); len(words) == 4 && words[0] == "tune:" {
			steps = append(steps, Step{words[1], words[2], words[3]})
		}
	}
	return steps
}

// Ready says whether the guest boots from virtio disks, and finds its cards, after these steps.
func Ready(steps []Step) bool {
	good := map[string]bool{}
	for _, s := range steps {
		good[s.Name] = s.State == "fine" || s.State == "changed"
	}
	return good["drivers"] && good["fstab"] && good["root"] && good["network"]
}
