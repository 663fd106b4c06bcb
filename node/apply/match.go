package apply

import (
	"cmp"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"vmctl/vm/specs"
)

// isNew and isUnmatched stand in a list of matches for the index of an existing item.
const (
	isNew       = -1
	isUnmatched = -2
)

// matchUnnamed decides which of the candidates, the guest's unclaimed disks or NICs, each unmatched entry of a file
// stands for. An entry that describes an item as it is stands for that item. Positions count only while no entry seems
// to have been added, removed or moved. Otherwise an edit could mean several things, and the result is false.
func matchUnnamed(matches, candidates []int, describes func(entry, item int) bool) (ok bool) {
	var entries []int
	for entry, item := range matches {
		if item == isUnmatched {
			entries, matches[entry] = append(entries, entry), isNew
		}
	}
	candidates = slices.DeleteFunc(slices.Clone(candidates), func(item int) bool { return slices.Contains(matches, item) })
	entryOf := map[int]int{}
	for i := range min(len(entries), len(candidates)) {
		if describes(entries[i], candidates[i]) {
			matches[entries[i]], entryOf[candidates[i]] = candidates[i], entries[i]
		}
	}
	atTheirPositions := len(entryOf)
	// An entry may describe several items, so it yields its item if it can take another.
	var claim func(entry int, tried map[int]bool) bool
	claim = func(entry int, tried map[int]bool) bool {
		for _, item := range candidates {
			if tried[item] || !describes(entry, item) {
				continue
			}
			tried[item] = true
			if other, isTaken := entryOf[item]; !isTaken || claim(other, tried) {
				matches[entry], entryOf[item] = item, entry
				return true
			}
		}
		return false
	}
	for _, entry := range entries {
		if matches[entry] == isNew {
			claim(entry, map[int]bool{})
		}
	}
	if len(entryOf) == min(len(entries), len(candidates)) {
		return true
	}
	if len(entries) != len(candidates) || len(entryOf) > atTheirPositions {
		return false
	}
	for i, entry := range entries {
		matches[entry] = candidates[i]
	}
	return true
}

func indexesOf[T any](list []T, selects func(T) bool) (indexes []int) {
	for i, item := range list {
		if selects(item) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

func macOf(nic fields) string {
	text, _ := nic["mac"].(string)
	if mac, err := net.ParseMAC(text); err == nil {
		return mac.String()
	}
	return strings.ToLower(text)
}

// matchNICs returns the index of the existing NIC for each wanted one. An entry with a MAC address matches only that address.
func matchNICs(existing, wanted []fields) (matches []int, ok bool) {
	for _, nic := range wanted {
		match := isUnmatched
		if macOf(nic) != "" {
			match = slices.IndexFunc(existing, func(other fields) bool { return macOf(other) == macOf(nic) })
		}
		matches = append(matches, match)
	}
	return matches, matchUnnamed(matches, indexesOf(existing, func(fields) bool { return true }), func(entry, item int) bool {
		return !slices.ContainsFunc(specs.Differences(existing[item], overlay(existing[item], wanted[entry])), func(d Difference) bool {
			return d.From != "" || !slices.Contains([]string{"0", "false", specs.ModelVirtio, specs.FilterOff}, d.To) // a spec omits these defaults
		})
	})
}

var generatedDiskName = regexp.MustCompile(`^disk\d+$`)

// matchDisks returns the index of the existing disk for each wanted one. An entry matches by its name, or else by its path, or
// else by an image that no other entry and no other disk has.
func matchDisks(existing, wanted []specs.Disk) (matches []int, ok bool) {
	for _, d := range wanted {
		match := isUnmatched
		if d.Name != "" {
			match = slices.IndexFunc(existing, func(other specs.Disk) bool { return other.Name == d.Name })
		} else if d.Path != "" {
			match = slices.IndexFunc(existing, func(other specs.Disk) bool { return filepath.Clean(other.Path) == filepath.Clean(d.Path) })
		}
		matches = append(matches, match)
	}
	candidates := indexesOf(existing, func(d specs.Disk) bool { return generatedDiskName.MatchString(d.Name) && d.Path == "" })
	for entry, d := range wanted {
		hasImage := func(other specs.Disk) bool { // a downloaded image is stored under another name
			return other.Image != "" && (isURL(d.Image) || filepath.Clean(other.Image) == filepath.Clean(d.Image))
		}
		if items := indexesOf(existing, hasImage); matches[entry] == isUnmatched && len(items) == 1 && len(indexesOf(wanted, hasImage)) == 1 &&
			slices.Contains(candidates, items[0]) && !slices.Contains(matches, items[0]) {
			matches[entry] = items[0]
		}
	}
	return matches, matchUnnamed(matches, candidates, func(entry, item int) bool {
		d, other := wanted[entry], existing[item]
		return cmp.Or(d.Size, other.Size) == other.Size && (d.Image == "" || other.Image != "") && !differsInStorage(d, other)
	})
}

// differsInStorage reports whether an entry asks for another bus, pool or format than its disk has.
func differsInStorage(wanted, existing specs.Disk) bool {
	return wanted.Bus != "" && wanted.Bus != cmp.Or(existing.Bus, specs.BusVirtio) ||
		wanted.Pool != "" && wanted.Pool != existing.Pool || wanted.Format != "" && wanted.Format != existing.Format
}
