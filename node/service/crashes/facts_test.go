package crashes

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

// facts describe a site as its user sees it. The key of a guest's name is its ID, and its other keys are ID/PROPERTY.
// A missing key has the value "".
type facts map[string]string

const yes = "yes"

// guestID returns the part of a name that a rename keeps.
func guestID(name string) string {
	id, _, _ := strings.Cut(name, "-")
	return id
}

func subjectOf(key string) string {
	subject, _, _ := strings.Cut(key, "/")
	return subject
}

// A failover changes the facts of placement, so only an operation that sets them answers for them.
func isPlacement(key string) bool {
	return strings.HasSuffix(key, "/owner") || strings.HasSuffix(key, "/replica")
}

func specOf(v api.VM) (spec specs.Spec, _ error) {
	text, err := json.Marshal(v.Spec)
	if err != nil {
		return spec, err
	}
	return spec, json.Unmarshal(text, &spec)
}

func (f facts) addGuest(v api.VM) error {
	id := guestID(v.Name)
	if f[id] != "" {
		return fmt.Errorf("the guests %s and %s both exist", f[id], v.Name)
	}
	spec, err := specOf(v)
	if err != nil {
		return err
	}

	f[id] = v.Name
	f[id+"/owner"] = v.Owner
	f[id+"/level"] = v.Protection.Level
	f[id+"/replica"] = currentReplica(v)
	f[id+"/replica-on"] = spec.Protection.ReplicaOn
	f[id+"/memory"] = spec.Memory.String()
	if v.Run {
		f[id+"/run"] = yes
	}
	if len(v.Pending) > 0 {
		f[id+"/pending"] = yes
	}
	for _, d := range spec.Disks {
		f[id+"/"+d.Name] = d.Size.String()
	}
	return nil
}

// withCopy returns the changes of an operation that also copies the swept guest.
func (f facts) withCopy(changes facts) facts {
	copied := facts{copiedGuest: copiedGuest}
	for key, value := range f {
		property, isOfGuest := strings.CutPrefix(key, sweptGuest+"/")
		if isOfGuest && !isPlacement(key) {
			copied[copiedGuest+"/"+property] = value
		}
	}
	return copied.with(changes)
}

// currentReplica returns the host that has an in-sync replica of a guest, which may be stopped, or "".
func currentReplica(v api.VM) string {
	if v.Protection.Level == specs.ProtectNone || v.Redundancy == nil || !v.Redundancy.ReplicaCurrent {
		return ""
	}
	return v.Redundancy.Partner
}

// with returns the facts after changes. A guest without a name has no other facts.
func (f facts) with(changes facts) facts {
	after := maps.Clone(f)
	maps.Copy(after, changes)
	maps.DeleteFunc(after, func(key, _ string) bool {
		name, isSet := changes[subjectOf(key)]
		return isSet && name == ""
	})
	return after
}

// differences lists where the facts are not the expected ones.
func (f facts) differences(expected, changes facts, failedHosts []string) (list []string) {
	keys := maps.Clone(f)
	maps.Copy(keys, expected)
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		_, isChanged := changes[key]
		owner := subjectOf(key) + "/owner"
		hasFailedOver := slices.Contains(failedHosts, expected[owner]) && f[owner] != expected[owner]
		isPromised := !isPlacement(key) || (isChanged && !hasFailedOver)
		if isPromised && f[key] != expected[key] {
			list = append(list, fmt.Sprintf("%s is %q instead of %q", key, f[key], expected[key]))
		}
	}
	return list
}

// checkAtomic checks that an operation has happened wholly or, unless it has reported success, not at all.
func checkAtomic(now, before, changes facts, hasSucceeded bool, failedHosts []string) error {
	notDone := now.differences(before.with(changes), changes, failedHosts)
	notUndone := now.differences(before, changes, failedHosts)
	switch {
	case len(notDone) == 0:
		return nil
	case hasSucceeded:
		return fmt.Errorf("the operation has reported success, but %s", strings.Join(notDone, ", "))
	case len(notUndone) > 0:
		return fmt.Errorf("the operation is half done: if done, %s; if undone, %s", strings.Join(notDone, ", "), strings.Join(notUndone, ", "))
	}
	return nil
}
