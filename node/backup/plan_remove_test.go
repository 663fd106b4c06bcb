package backup

import (
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
)

func TestRemoveScheduleOfRemovedGuest(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.addGuest("present")
	b.backup("nas", b.snapshot("old", "first", randomBytes(1, 4096)))
	for _, plan := range []records.BackupPlan{{VM: "web-uuid", VMName: "web"}, {VM: "old-uuid"}, {VM: "nameless-uuid"}} {
		b.must(b.Catalog.update(records.BackupPlanKey("nas", plan.VM), func(r *records.BackupCatalogEntry) error { r.Plan = &plan; return nil }))
	}
	for name, wasOff := range map[string]bool{"web": false, "old": false, "nameless-uuid": false, "present": true, "": true} {
		if got, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{VM: name, Off: true}); err != nil || got.WasOff != wasOff {
			t.Errorf("%q: got %+v, %v", name, got, err)
		}
	}
	if plans, err := b.Catalog.plans("nas"); err != nil || len(plans) > 0 {
		t.Errorf("the plans %+v remain: %v", plans, err)
	}
	if _, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{VM: "web", Off: true}); errorCode(err) != api.NotFound {
		t.Errorf("an unknown guest: %v", err)
	}
}
