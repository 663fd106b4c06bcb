package sweep

import (
	"cmp"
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

// A failover changes the facts of placement, so only an operation that sets them answers for them.
func isPlacement(key string) bool {
	return strings.HasSuffix(key, "/owner") || strings.HasSuffix(key, "/replica") || strings.HasSuffix(key, "pool")
}

func subjectOf(key string) string {
	subject, _, _ := strings.Cut(key, "/")
	return subject
}

func specOf(v api.VM) (spec specs.Spec, _ error) {
	text, err := json.Marshal(v.Spec)
	if err != nil {
		return spec, err
	}
	return spec, json.Unmarshal(text, &spec)
}

func (f facts) addGuest(v api.VM, restores int) error {
	id := guestID(v.Name)
	if f[id] != "" {
		return fmt.Errorf("the guests %s and %s both exist", f[id], v.Name)
	}
	spec, err := specOf(v)
	f[id], f[id+"/owner"], f[id+"/level"], f[id+"/replica-on"] = v.Name, v.Owner, v.Protection.Level, spec.Protection.ReplicaOn
	if v.Run {
		f[id+"/run"] = yes
	}
	if restores > 0 {
		f[id+"/restored"] = yes
	}
	f[id+"/replica"] = currentReplica(v)
	for _, d := range spec.Disks {
		f[id+"/"+d.Name] = fmt.Sprint(int64(d.Size))
	}
	if len(v.Pending) > 0 { // only the disk named data is ever pending
		if f[id+"/data"] != "" {
			return fmt.Errorf("a disk of %s exists and is still pending", v.Name)
		}
		f[id+"/data"] = fmt.Sprint(dataDiskSize)
	}
	for _, d := range v.Disks {
		f[id+"/"+d.Name+"/pool"], f[id+"/"+d.Name+"/replica-pool"] = d.Pool, cmp.Or(d.ReplicaPool, specs.LocalPool) // the partner may not have told yet
	}
	return err
}

// with returns the facts after changes. A guest without a name has no other facts.
func (f facts) with(changes facts) facts {
	after := maps.Clone(f)
	maps.Copy(after, changes)
	maps.DeleteFunc(after, func(key, _ string) bool { name, isSet := changes[subjectOf(key)]; return isSet && name == "" })
	return after
}

// differences lists where the facts are not the expected ones.
func (f facts) differences(expected, changes facts, failed map[string]bool) (list []string) {
	keys := maps.Clone(f)
	maps.Copy(keys, expected)
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		_, isChanged := changes[key]
		owner := subjectOf(key) + "/owner"
		hasFailedOver := failed[expected[owner]] && f[owner] != expected[owner]
		if f[key] != expected[key] && (!isPlacement(key) || isChanged && !hasFailedOver) {
			list = append(list, fmt.Sprintf("%s is %q instead of %q", key, f[key], expected[key]))
		}
	}
	return list
}

// checkAtomic checks that an operation has happened wholly or, unless it has reported success, not at all.
func checkAtomic(now, before, changes facts, succeeded bool, failed map[string]bool) error {
	notDone, notUndone := now.differences(before.with(changes), changes, failed), now.differences(before, changes, failed)
	switch {
	case len(notDone) == 0:
		return nil
	case succeeded:
		return fmt.Errorf("the operation has reported success, but %s", strings.Join(notDone, ", "))
	case len(notUndone) > 0:
		return fmt.Errorf("the operation is half done: if done, %s; if undone, %s", strings.Join(notDone, ", "), strings.Join(notUndone, ", "))
	}
	return nil
}

// protectedRunners returns the IDs of the guests that are protected and running in all the given states.
func protectedRunners(before facts, states ...facts) (ids []string) {
	for id := range before {
		isDown := func(f facts) bool { return f[id+"/run"] == "" || f[id+"/level"] == specs.ProtectNone }
		if id == subjectOf(id) && before[id+"/level"] != specs.ProtectNone && !slices.ContainsFunc(states, isDown) {
			ids = append(ids, id)
		}
	}
	return ids
}
