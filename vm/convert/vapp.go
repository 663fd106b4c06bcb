package convert

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// ErrWhich means that a description has several guests, and the caller has not picked one of them.
var ErrWhich = errors.New("pick one guest")

// ovfContent is what an OVF or a vApp in it holds. OVF 0.9 and oVirt call both kinds Content.
type ovfContent struct {
	Systems     []ovfSystem `xml:"VirtualSystem"`
	Contents    []ovfSystem `xml:"Content"`
	Collections []ovfSystem `xml:"VirtualSystemCollection"`
}

// members are the guests of an OVF, at any depth of vApps.
type members struct {
	guests   []*ovfSystem
	settings []ovfProperty // of the vApps
	startup  bool          // a vApp has a start order
}

func (m *members) collect(c ovfContent) {
	for kind, list := range [][]ovfSystem{c.Systems, c.Contents, c.Collections} {
		for i := range list {
			s := &list[i]
			if isCollection := kind == 2 || strings.Contains(s.Type, "Collection"); isCollection {
				m.settings, m.startup = append(m.settings, s.Settings...), m.startup || s.Startup != nil
			} else {
				m.guests = append(m.guests, s)
			}
			m.collect(s.ovfContent)
		}
	}
}

// maxListed limits how many guests a message names.
const maxListed = 50

// pick returns the guest with a name or ID, or the only one, and what is left out of the vApps.
func (m members) pick(which string) (picked *ovfSystem, left []string, err error) {
	if len(m.guests) == 0 {
		return nil, nil, fmt.Errorf("%w: it has 0 guests", ErrBad)
	}
	// A guest goes by its name, by its ID if others share the name, else by its position.
	count := map[string]int{}
	for _, s := range m.guests {
		if count[s.name()]++; s.ID != s.name() {
			count[s.ID]++
		}
	}
	var names []string
	for i, s := range m.guests {
		name := fmt.Sprint("#", i+1)
		if count[s.name()] == 1 && s.name() != "" {
			name = s.name()
		} else if count[s.ID] == 1 && s.ID != "" {
			name = s.ID
		}
		if which == "" && len(m.guests) == 1 || which == name || which != "" && which == s.ID && count[s.ID] == 1 {
			picked = s
		} else {
			names = append(names, fmt.Sprintf("%.80q", name))
		}
	}
	if len(names) > maxListed {
		names = append(slices.Clip(names[:maxListed]), fmt.Sprintf("%d more", len(names)-maxListed))
	}
	switch {
	case picked == nil && which == "":
		return nil, nil, fmt.Errorf("%w: it has %d guests, %s: %w", ErrBad, len(m.guests), strings.Join(names, ", "), ErrWhich)
	case picked == nil:
		return nil, nil, fmt.Errorf("%w: it has no guest %.80q, but %s: %w", ErrBad, which, strings.Join(names, ", "), ErrWhich)
	case len(names) > 0:
		left = append(left, "the other guests of the vApp ("+strings.Join(names, ", ")+")")
	}
	if len(m.settings) > 0 {
		left = append(left, "the properties of the vApp")
	}
	if m.startup && len(names) > 0 {
		left = append(left, "the start order of the vApp")
	}
	return picked, left, nil
}
