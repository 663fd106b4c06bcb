package apply

import (
	"slices"
	"testing"

	"vmctl/node/api"
)

func TestMatchNICs(t *testing.T) {
	existing := []fields{{"mac": "0a"}, {"mac": "0b"}}
	for _, test := range []struct {
		wanted []fields
		want   []int
	}{
		{[]fields{{}, {}, {}}, []int{0, 1, -1}},
		{[]fields{{"mac": "0B"}, {}}, []int{1, 0}},
		{[]fields{{"mac": "0b"}, {"mac": "0c"}}, []int{1, -1}},
		{[]fields{{}, {"mac": "0a"}, {"mac": "0b"}}, []int{-1, 0, 1}},
	} {
		if got := matchNICs(existing, test.wanted); !slices.Equal(got, test.want) {
			t.Errorf("%v matches %v, want %v", test.wanted, got, test.want)
		}
	}
}

func TestScheduleKeepsOmittedSettings(t *testing.T) {
	desired, err := Load([]string{"-"}, func(string) ([]byte, error) {
		return []byte("name: a\rlabels: {007: x}\r---\rkind: backup-schedule\rtarget: nas\rkeep: {daily: 3, weekly: 0}\rno_memory: no"), nil
	})
	if err != nil {
		t.Fatal(err)
	}
	current := api.BackupPlan{Schedule: "daily", Keep: api.BackupRetention{Daily: 7, Weekly: 4, Yearly: 10}, NoMemory: true, Quiesce: true}
	got := desired.schedules[0].appliedTo(current)
	if got != (api.BackupPlan{Schedule: "daily", Keep: api.BackupRetention{Daily: 3, Yearly: 10}, Quiesce: true}) {
		t.Errorf("the schedule becomes %+v", got)
	}
	if labels := desired.guests[0].fields["labels"].(fields); labels["007"] != "x" {
		t.Errorf("the labels are %v", labels)
	}
}
