package cli

import (
	"encoding/json"
	"net/http"
	"reflect"
	"strings"
	"testing"

	"vmctl/node/api"
)

// serveSchedules serves a target with the given plans, and returns the plans that are stored in it.
func serveSchedules(t *testing.T, plans ...api.BackupPlan) <-chan api.BackupPlan {
	stored := make(chan api.BackupPlan, 1)
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var reply any = exampleVM
		switch {
		case r.Method == http.MethodPut:
			var plan api.BackupPlan
			_ = json.NewDecoder(r.Body).Decode(&plan)
			stored <- plan
			plan.Warning = "a warning of the agent"
			reply = plan
		case strings.HasSuffix(r.URL.Path, "/places"):
			reply = []api.BackupTarget{{Name: "nas", Plans: plans}}
		}
		_ = json.NewEncoder(w).Encode(reply)
	}), nil)
	return stored
}

func TestChangedScheduleKeepsWhatIsNotNamed(t *testing.T) {
	for _, subject := range []struct{ stored, typed string }{{"web", "web"}, {"web", exampleVM.UUID}, {"", ""}, {"", "web"}} {
		before := api.BackupPlan{VM: subject.stored, Schedule: "daily", Keep: api.BackupRetention{Daily: 7, Monthly: 12}, Quiesce: new(true), NoMemory: true}
		stored := serveSchedules(t, api.BackupPlan{VM: "db", Schedule: "weekly"}, before)

		for flags, change := range map[string]func(*api.BackupPlan){
			"--schedule 03:00":                 func(p *api.BackupPlan) { p.Schedule = "03:00" },
			"--schedule daily --keep-daily 14": func(p *api.BackupPlan) { p.Keep.Daily = 14 },
			"--to nas --keep-monthly 0":        func(p *api.BackupPlan) { p.Keep.Monthly = 0 },
			"--schedule daily --quiesce=false": func(p *api.BackupPlan) { p.Quiesce = new(false) },
		} {
			want := before
			want.VM = subject.typed
			change(&want)

			code, _, stderr := run("", strings.Fields("backup run "+subject.typed+" "+flags)...)
			if code != 0 {
				t.Fatalf("%+v, %s: %s", subject, flags, stderr)
			}
			if got := <-stored; !reflect.DeepEqual(got, want) {
				t.Errorf("%+v, %s: stored %+v, want %+v", subject, flags, got, want)
			}
		}
	}
}

func TestRetentionNeedsASchedule(t *testing.T) {
	serveSchedules(t)
	code, _, stderr := run("", "backup", "run", "--keep-last", "1")
	if code != 2 || !strings.Contains(stderr, "--schedule is missing") {
		t.Errorf("exit code %d, %s", code, stderr)
	}
}

func TestScheduleWarningsArePrinted(t *testing.T) {
	for _, schedule := range []string{"daily", "off"} {
		serveSchedules(t)
		code, _, stderr := run("", "backup", "run", "web", "--schedule", schedule)
		if code != 0 || !strings.Contains(stderr, "a warning of the agent") {
			t.Errorf("%s: exit code %d, %s", schedule, code, stderr)
		}
	}
}
