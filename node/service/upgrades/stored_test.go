package upgrades

import (
	"slices"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/upgrade"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredPlanOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V040, checkStoredPlan)
}

func checkStoredPlan(t *testing.T, release releasetest.Release) {
	stages := map[releasetest.Release][]string{
		releasetest.V040: {"0.5.*", "0.6.0"},
		releasetest.V050: {"0.6.*", "0.7.0"},
	}
	for _, host := range []string{"a", "b"} {
		db := release.Open(t, host+"/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
		s := New(service.Base{Node: host}, db, nil, nil, nil, "", "")
		progress := releasetest.WholeSettings(t, db, "upgrade-progress", s.progress.All)[host]

		for _, plan := range releasetest.WholeSettings(t, db, "upgrade-plan", s.plans.All) {
			if !slices.Equal(plan.Stages, stages[release]) || plan.Soak != 7*time.Minute {
				t.Errorf("node %s has the plan %+v", host, plan)
			}
			if progress.Plan != plan.ID || progress.Step != upgrade.Downloading {
				t.Errorf("node %s has the progress %+v", host, progress)
			}

			opens, _ := plan.NextWindow(plan.Started)
			if opens.Weekday() != time.Sunday {
				t.Errorf("the window %q opens at %v", plan.Window, opens)
			}
		}
	}
}
