package records

import (
	"errors"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"time"

	"vmctl/node/model"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestTakeoverFactsFromMessages(t *testing.T) {
	now := model.Time{Time: time.Unix(1000, 0)}
	takeover := func(guest, verdict, text string) model.Event {
		return model.Event{Time: now, Kind: "decision", VM: guest, Message: text, Detail: map[string]string{"verdict": verdict}}
	}
	lost := func(later time.Duration, text string) model.Event {
		return model.Event{Time: model.Time{Time: now.Add(later)}, Kind: "peer-lost", Message: text}
	}
	const grantedText = "took over from a: w granted epoch 2"
	granted := takeover("web", "took-over", grantedText)
	current := takeover("web", "took-over", grantedText)
	current.Detail["cause"] = "drill"

	type facts = map[string]string
	for name, test := range map[string]struct {
		takeover, alarm model.Event
		want            facts
	}{
		"pair":          {granted, lost(-time.Second, "a has been unreachable for 2.5 s"), facts{"from": "a", "silence_ms": "3500"}},
		"cluster":       {granted, lost(time.Second, "c has been unreachable for 1m9s; a has been unreachable for 3s"), facts{"from": "a", "silence_ms": "2000"}},
		"earlier alarm": {granted, lost(-time.Hour, "a has been unreachable for 3s"), facts{"from": "a", "silence_ms": "0"}},
		"self-test":     {takeover: takeover("selftest-0123abcd", "took-over", grantedText), want: facts{"from": "a", "cause": "selftest"}},
		"promotion":     {takeover: takeover("web", "promoted", "an operator confirmed that a is off: promoted at epoch 2"), want: facts{"from": "a", "cause": "manual"}},
		"no lease":      {takeover: takeover("web", "promoted", "web runs without a lease"), want: facts{"cause": "unleased"}},
		"switchover":    {takeover: takeover("web", "took-over", "switched over from a at epoch 2"), want: facts{"cause": "switchover"}},
		"current":       {takeover: current, want: facts{"cause": "drill"}},
	} {
		test.want["verdict"] = test.takeover.Detail["verdict"]
		got := WithTakeoverFacts([]model.Event{test.takeover, test.alarm})[0].Detail
		if !maps.Equal(got, test.want) {
			t.Errorf("%s: %v, want %v", name, got, test.want)
		}
	}
}

// rawEvent has every field of a stored event.
type rawEvent = map[string]any

// eventsAfterOpening returns the events of a database, once the migrations have run.
func eventsAfterOpening(t *testing.T, path string, schema []store.SchemaMigration) []rawEvent {
	t.Helper()
	db, err := store.Open(path, store.Options{Schema: schema, Features: Features})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	return releasetest.WholeLog(t, db, "events", store.NewLog[rawEvent]("events"))
}

func hasDetails(log []rawEvent, guest string, want ...string) bool {
	return slices.ContainsFunc(log, func(e rawEvent) bool {
		detail, _ := e["detail"].(map[string]any)
		for pair := range slices.Chunk(want, 2) {
			if detail[pair[0]] != pair[1] {
				return false
			}
		}
		return e["guest"] == guest
	})
}

func TestMigrationsConvertTheReleasesEvents(t *testing.T) {
	releasetest.Between(t, releasetest.V010, releasetest.V030, func(t *testing.T, release releasetest.Release) {
		log := eventsAfterOpening(t, release.Path(t, "a/vmctl.db"), Schema)
		if !hasDetails(log, "books", "verdict", "took-over", "from", "b") || hasDetails(log, "books", "silence_ms", "0") {
			t.Error("the failover of books lacks its former owner or the silence")
		}
		if release.IsSince(releasetest.V020) && !hasDetails(log, "own", "cause", "switchover") {
			t.Error("the migration of own is no switchover")
		}

		isUnlisted := hasDetails(log, "till", DetailTarget, "nas", DetailWasReadable, "true")
		if isUnlisted != (release == releasetest.V020) {
			t.Errorf("the removal of a backup has bypassed the catalog: %t", isUnlisted)
		}
	})
}

// TestMigrationsAllowADowngrade opens the converted database without migrations, as 0.5.0 does.
func TestMigrationsAllowADowngrade(t *testing.T) {
	releasetest.ForEach(t, func(t *testing.T, release releasetest.Release) {
		path := release.Path(t, "a/vmctl.db")
		before := eventsAfterOpening(t, path, nil)
		eventsAfterOpening(t, path, Schema)
		after := eventsAfterOpening(t, path, nil)

		for _, e := range slices.Concat(before, after) {
			delete(e, "detail")
		}
		if !reflect.DeepEqual(before, after) {
			t.Error("the migrations have changed more than the events' details")
		}
	})
}

// TestMigrationsSurviveAPowerCut stops before and after each commit. Package store cuts the power within them.
func TestMigrationsSurviveAPowerCut(t *testing.T) {
	errCut := errors.New("power cut")
	t.Cleanup(func() { store.InterceptCommit = nil })

	releasetest.ForEach(t, func(t *testing.T, release releasetest.Release) {
		want := eventsAfterOpening(t, release.Path(t, "a/vmctl.db"), Schema)
		for cut := range 2 * len(Schema) {
			commits := 0
			store.InterceptCommit = func(_ string, commit func() error) error {
				commits++
				switch {
				case commits <= cut/2:
					return commit()
				case cut%2 == 1:
					return errors.Join(commit(), errCut)
				}
				return errCut
			}
			path := release.Path(t, "a/vmctl.db")
			_, err := store.Open(path, store.Options{Schema: Schema, Features: Features})
			store.InterceptCommit = nil
			if !errors.Is(err, errCut) {
				t.Fatalf("cut %d has not happened: %v", cut, err)
			}

			if !reflect.DeepEqual(eventsAfterOpening(t, path, Schema), want) {
				t.Errorf("after cut %d, the events differ", cut)
			}
		}
	})
}

func TestMigrationsSkipAnUnreadableEvent(t *testing.T) {
	path := filepath.Join(t.TempDir(), "vmctl.db")
	db, err := store.Open(path, store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	err = db.Update(func(tx *store.Tx) error {
		log := store.NewLog[rawEvent]("events")
		_, first := log.Append(tx, rawEvent{"kind": "backup-removed", "guest": "", "message": "the damaged record R is removed from place nas by its user"})
		_, second := log.Append(tx, rawEvent{"kind": "backup-removed", "time": true})
		return errors.Join(first, second)
	})
	err = errors.Join(err, db.Close())
	if err != nil {
		t.Fatal(err)
	}

	log := eventsAfterOpening(t, path, Schema)
	if !hasDetails(log, "", DetailTarget, "nas", DetailUnlisted, "R") {
		t.Errorf("the events are %v", log)
	}
}
