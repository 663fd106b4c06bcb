package records

import (
	"testing"

	"vmctl/vm/specs"
)

func TestRevisionTellsADiskFromItsNamesake(t *testing.T) {
	guest := Guest{Spec: specs.Spec{Append: "secret", Disks: []specs.Disk{{Name: "disk1"}}}, DiskIDs: map[string]string{"disk1": "first"}}
	before := guest.SettingsRevision()

	guest.Spec.Append = "another secret"
	guest.Run = true
	if guest.SettingsRevision() != before {
		t.Error("the revision follows a secret or the run state")
	}

	guest.DiskIDs = map[string]string{"disk1": "second"}
	if guest.SettingsRevision() == before {
		t.Error("another disk of the same name and size leaves the revision")
	}
}

func TestRevisionFollowsEverySetting(t *testing.T) {
	for name, spec := range map[string]specs.Spec{
		"memory": {Memory: 64 * specs.MiB}, "limit": {Limits: specs.Limits{CPU: 1}}, "label": {Labels: map[string]string{"floor": "1"}},
		"boot order": {Boot: []string{"cdrom"}}, "protection": {Protection: specs.Protection{Level: specs.ProtectResume}},
	} {
		before := Guest{}.SettingsRevision()
		applied := Guest{Spec: spec}
		pending := Guest{Pending: specs.NewPending(specs.Spec{}, spec, nil)}
		if applied.SettingsRevision() == before || pending.SettingsRevision() == before {
			t.Errorf("a change of the %s leaves the revision", name)
		}
	}
}
