package convert

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// knownKey is a step of the keys in knownSettings.
type knownKey struct {
	next     map[string]*knownKey
	meanings []meaning
}

// meaning is what a row of knownSettings says about one key.
type meaning struct {
	*knownSetting
	values      []string // nil matches any
	coversBelow bool
}

var numbers = regexp.MustCompile(`\d+`)

// withoutNumbers makes ethernet0 and ethernet1 the same name.
func withoutNumbers(name string) string { return numbers.ReplaceAllString(name, "0") }

var knownKeys = sync.OnceValue(func() *knownKey {
	root := new(knownKey)
	for i := range knownSettings {
		row := &knownSettings[i]
		for parent := range strings.SplitSeq(row.under, " ") {
			for key := range strings.FieldsSeq(row.keys) {
				root.add(parent+"/"+key, row)
			}
		}
	}
	return root
})

func (k *knownKey) add(key string, row *knownSetting) {
	m := meaning{knownSetting: row}
	path, values, hasValues := strings.Cut(key, "=")
	if hasValues {
		m.values = strings.Split(values, "|")
	}
	path, m.coversBelow = strings.CutSuffix(path, "*")

	for name := range strings.FieldsFuncSeq(withoutNumbers(path), func(r rune) bool { return r == '/' || r == '.' }) {
		if k.next == nil {
			k.next = map[string]*knownKey{}
		}
		if k.next[name] == nil {
			k.next[name] = new(knownKey)
		}
		k = k.next[name]
	}
	k.meanings = append(k.meanings, m)
}

// keysOf returns the known keys that lead to s, given those that lead to its parent. A key can begin at any depth.
func keysOf(s *setting, ofParent []*knownKey) (keys []*knownKey) {
	name := withoutNumbers(s.name)
	for _, parent := range append(slices.Clip(ofParent), knownKeys()) {
		if key := parent.next[name]; key != nil {
			keys = append(keys, key)
		}
	}
	return keys
}

// meaningOf returns what the first row that matches s says.
func meaningOf(s *setting, keys []*knownKey) (meaning, bool) {
	for _, key := range keys {
		for _, m := range key.meanings {
			if m.values == nil || isOneOf(s.value, m.values...) {
				return m, true
			}
		}
	}
	return meaning{}, false
}

// listRest lists each setting of a description that its reader has not taken, unless knownSettings has a reason not to.
func (g *SourceGuest) listRest(root *setting) {
	rest := restLister{guest: g, isListed: map[string]bool{}}
	rest.visit(root, nil)

	g.OtherSettings = append(g.OtherSettings, rest.unknown...)
	slices.Sort(g.OtherSettings)
	g.OtherSettings = slices.Compact(g.OtherSettings)
}

type restLister struct {
	guest    *SourceGuest
	path     []*setting
	unknown  []string
	isListed map[string]bool // the phrases
}

// visit reports whether anything in s is known. Several settings of which none is known are listed by their parent's name.
func (r *restLister) visit(s *setting, keysOfParent []*knownKey) (isKnown bool) {
	if s.isDismissed {
		return true
	}

	keys := keysOf(s, keysOfParent)
	m, hasMeaning := meaningOf(s, keys)
	if hasMeaning && !s.isTaken && !s.isBlank() {
		r.list(m.knownSetting)
	}
	if m.coversBelow {
		return len(keysOfParent) > 0 // an OVF's Info is part of unknown sections too
	}

	r.path = append(r.path, s)
	defer func() { r.path = r.path[:len(r.path)-1] }()

	first := len(r.unknown)
	isKnown = s.isTaken || len(keys) > 0
	isUnknownElement := s.isElement && len(s.children) == 0 && !isKnown
	if isUnknownElement || (s.value != "" && !s.isTaken && !hasMeaning) {
		r.unknown = append(r.unknown, r.name())
	}
	for _, child := range s.children {
		isKnown = r.visit(child, keys) || isKnown
	}

	if !isKnown && len(r.unknown) > first+1 {
		r.unknown = append(r.unknown[:first], r.name())
	}
	return isKnown
}

// isBlank reports whether s is a key or an attribute without a value, which is as good as absent.
func (s *setting) isBlank() bool { return !s.isElement && s.value == "" && len(s.children) == 0 }

func (r *restLister) list(row *knownSetting) {
	if row.omitted != "" && (row.isCounted || !r.isListed[row.omitted]) {
		r.guest.OmittedFeatures = append(r.guest.OmittedFeatures, row.omitted)
		r.isListed[row.omitted] = true
	}
}

// name returns the current setting's dotted key, or the end of its path in an XML document.
func (r *restLister) name() string {
	const xmlSteps = 3
	start, separator := max(len(r.path)-xmlSteps, min(1, len(r.path)-1)), "/"
	if i := slices.IndexFunc(r.path[:len(r.path)-1], func(s *setting) bool { return s.hasKeys }); i >= 0 {
		start, separator = i+1, "."
	}

	var names []string
	for _, s := range r.path[start:] {
		names = append(names, fmt.Sprintf("%.40s", s.name))
	}
	return strings.Join(names, separator)
}
