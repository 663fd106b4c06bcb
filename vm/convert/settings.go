package convert

import (
	"fmt"
	"iter"
	"slices"
	"strings"
)

// setting is a node of a description in any format: an XML element or attribute, or a part of a dotted key. It records what a
// reader has taken from it, so that the rest can be listed. A nil setting is an absent one.
//
// The name of an attribute begins with @. A path separates names with slashes.
type setting struct {
	name, value string
	children    []*setting
	byName      map[string]*setting // the first child of each name

	isElement   bool // it says something even without a value
	hasKeys     bool // the names below it are the parts of dotted keys
	isTaken     bool // its value, or its presence, has decided something about the guest
	isDismissed bool // it and all below it need no further mention
}

func (s *setting) add(child *setting) *setting {
	if s.byName == nil {
		s.byName = map[string]*setting{}
	}
	if s.byName[child.name] == nil {
		s.byName[child.name] = child
	}
	s.children = append(s.children, child)
	return child
}

// maxKeyParts limits the depth of a dotted key.
const maxKeyParts = 8

// set gives a dotted key a value, which replaces an earlier one.
func (s *setting) set(key, value string) *setting {
	for _, name := range strings.SplitN(strings.TrimPrefix(key, "."), ".", maxKeyParts) {
		child := s.byName[name]
		if child == nil {
			child = s.add(&setting{name: name})
		}
		s = child
	}
	s.value = strings.TrimSpace(value)
	return s
}

// setUnreadableLine has the line with index i listed by its number, unless it is blank. Its text may be a secret.
func (s *setting) setUnreadableLine(i int, line string) {
	if strings.TrimSpace(line) != "" {
		s.set(fmt.Sprint("line ", i+1), line)
	}
}

// at returns the first setting at path. The empty path is s itself.
func (s *setting) at(path string) *setting {
	for name := range strings.SplitSeq(path, "/") {
		if s != nil && name != "" {
			s = s.byName[name]
		}
	}
	return s
}

// all returns the settings at path, where each step may be repeated.
func (s *setting) all(path string) (found []*setting) {
	if s == nil {
		return nil
	}

	name, rest, hasRest := strings.Cut(path, "/")
	for _, child := range s.children {
		switch {
		case child.name != name:
		case hasRest:
			found = append(found, child.all(rest)...)
		default:
			found = append(found, child)
		}
	}
	return found
}

// inNaturalOrder yields the children so that scsi0:10 comes after scsi0:2.
func (s *setting) inNaturalOrder() iter.Seq[*setting] {
	sortKeys := make(map[*setting]string, len(s.children))
	for _, child := range s.children {
		sortKeys[child] = naturalSortKey(child.name)
	}
	return slices.Values(slices.SortedStableFunc(slices.Values(s.children), func(a, b *setting) int {
		return strings.Compare(sortKeys[a], sortKeys[b])
	}))
}

// peek returns the value at path, and leaves it to be taken, explained or listed.
func (s *setting) peek(path string) string {
	if s = s.at(path); s == nil {
		return ""
	}
	return s.value
}

// take returns the first value that one of the paths has.
func (s *setting) take(paths ...string) string {
	for _, path := range paths {
		if found := s.at(path); found != nil && found.value != "" {
			found.isTaken = true
			return found.value
		}
	}
	return ""
}

// takeIf takes the value at path only if it is one of values, in any case. A value that the reader does not know is thus listed.
func (s *setting) takeIf(path string, values ...string) bool {
	return isOneOf(s.peek(path), values...) && s.takePresence(path)
}

// takePresence reports whether there is a setting at path.
func (s *setting) takePresence(path string) bool {
	if s = s.at(path); s != nil {
		s.isTaken = true
	}
	return s != nil
}

// dismiss is for a part of the description that the guest does not have, or that another part repeats.
func (s *setting) dismiss() {
	if s != nil {
		s.isDismissed = true
	}
}

// omit lists s, if it is there, as left out with all below it.
func (g *SourceGuest) omit(s *setting, phrase string) {
	if s != nil {
		s.isDismissed = true
		g.OmittedFeatures = append(g.OmittedFeatures, phrase)
	}
}

func isOneOf(text string, values ...string) bool {
	return slices.ContainsFunc(values, func(value string) bool { return strings.EqualFold(text, value) })
}
