package convert

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// ErrSelectGuest means that the caller must select one of the guests in a description, or has
// selected one that does not exist.
var ErrSelectGuest = errors.New("pick one guest")

// ovfContent holds the guests and vApps (groups of guests) inside an OVF or another vApp. OVF 0.9
// and oVirt use the element name Content for both.
type ovfContent struct {
	Systems     []ovfSystem `xml:"VirtualSystem"`
	Contents    []ovfSystem `xml:"Content"`
	Collections []ovfSystem `xml:"VirtualSystemCollection"`
}

// vAppMembers collects the guests of an OVF from vApps nested to any depth.
type vAppMembers struct {
	guests   []*ovfSystem
	settings []ovfProperty // properties of the vApps
	startup  bool          // a vApp has a start order
}

func (m *vAppMembers) collect(c ovfContent) {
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

// maxListed limits how many guests or omitted features a message lists.
const maxListed = 50

// pick returns the guest whose name or ID is selector, or the only guest if selector is empty.
// omitted lists the parts of the vApps that are not imported.
func (m vAppMembers) pick(selector string) (picked *ovfSystem, omitted []string, err error) {
	if len(m.guests) == 0 {
		return nil, nil, fmt.Errorf("%w: it has 0 guests", errBadDescription)
	}
	// A guest is identified by its name, by its ID if the name is not unique, or else by its
	// position.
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
		if selector == "" && len(m.guests) == 1 || selector == name || selector != "" && selector == s.ID && count[s.ID] == 1 {
			picked = s
		} else {
			names = append(names, fmt.Sprintf("%.80q", name))
		}
	}
	if len(names) > maxListed {
		names = append(slices.Clip(names[:maxListed]), fmt.Sprintf("%d more", len(names)-maxListed))
	}
	switch {
	case picked == nil && selector == "":
		return nil, nil, fmt.Errorf("%w: it has %d guests, %s: %w", errBadDescription, len(m.guests), strings.Join(names, ", "), ErrSelectGuest)
	case picked == nil:
		return nil, nil, fmt.Errorf("%w: it has no guest %.80q, only %s: %w", errBadDescription, selector, strings.Join(names, ", "), ErrSelectGuest)
	case len(names) > 0:
		omitted = append(omitted, "the other guests of the vApp ("+strings.Join(names, ", ")+")")
	}
	if len(m.settings) > 0 {
		omitted = append(omitted, "the properties of the vApp")
	}
	if m.startup && len(names) > 0 {
		omitted = append(omitted, "the start order of the vApp")
	}
	return picked, omitted, nil
}
