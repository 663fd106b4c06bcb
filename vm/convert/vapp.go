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

// vAppMembers collects the guests of an OVF from vApps (groups of guests) nested to any depth.
type vAppMembers struct {
	guests     []*setting
	properties []*setting // of the vApps
}

// collect knows the element Content, which OVF 0.9 and oVirt use for both guests and vApps.
func (m *vAppMembers) collect(parent *setting) {
	for _, s := range slices.Concat(parent.all("VirtualSystem"), parent.all("Content"), parent.all("VirtualSystemCollection")) {
		if strings.Contains(s.name+s.peek("@type"), "Collection") {
			m.properties = append(m.properties, s.all("ProductSection/Property")...)
		} else {
			m.guests = append(m.guests, s)
		}
		m.collect(s)
	}
}

// maxListed limits how many guests or omitted features a message lists.
const maxListed = 50

// pick returns the guest whose name or ID is selector, or the only guest if selector is empty.
// omitted lists the parts of the vApps that are not imported.
func (m vAppMembers) pick(selector string) (picked *setting, omitted []string, err error) {
	if len(m.guests) == 0 {
		return nil, nil, fmt.Errorf("%w: it has 0 guests", errBadDescription)
	}
	// A guest is identified by its name, by its ID if the name is not unique, or else by its
	// position.
	nameOf := func(s *setting) string { return firstNonEmpty(s.peek("Name"), s.peek("@id")) }
	count := map[string]int{}
	for _, s := range m.guests {
		count[nameOf(s)]++
		if s.peek("@id") != nameOf(s) {
			count[s.peek("@id")]++
		}
	}

	var names []string
	for i, s := range m.guests {
		id := s.peek("@id")
		hasUniqueID := id != "" && count[id] == 1
		name := fmt.Sprint("#", i+1)
		if count[nameOf(s)] == 1 && nameOf(s) != "" {
			name = nameOf(s)
		} else if hasUniqueID {
			name = id
		}

		if (selector == "" && len(m.guests) == 1) || selector == name || (hasUniqueID && selector == id) {
			picked = s
		} else {
			s.dismiss()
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
	return picked, omitted, nil
}
