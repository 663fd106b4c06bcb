package drives

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

func TestDegradedArrays(t *testing.T) {
	sysfs := fstest.MapFS{}
	for name, text := range map[string]string{
		"md0/md/degraded": "0", "md1/md/degraded": "1", "md1/md/level": "raid1", "md1/md/raid_disks": "2", "md1/md/sync_action": "recover",
		"md2/md/level": "raid0", "md2/md/array_state": "broken", "md3/md/level": "raid0", "sda/size": "1",
	} {
		sysfs[name] = &fstest.MapFile{Data: []byte(text + "\n")}
	}
	want := []string{"/dev/md1 (raid1) lacks 1 of its 2 drives, and is being rebuilt", "/dev/md2 (raid0) has lost a drive"}
	if got := DegradedArrays(sysfs); !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
}

func TestFailingDrives(t *testing.T) {
	const passed = `{"smart_status": {"passed": true}, `
	var smart SMART
	for _, step := range [][2]string{
		{`{"smartctl": {"exit_status": 4}}`, "[]"},
		{passed + `"ata_smart_attributes": {"table": [{"name": "Airflow_Temperature_Cel", "when_failed": "past"}]}}`, "[]"},
		{passed + `"ata_smart_attributes": {"table": [{"name": "Current_Pending_Sector", "raw": {"value": 8}}]}}`, "8 unreadable sectors"},
		{`{"smartctl": {"exit_status": 0}}`, "8 unreadable sectors"}, // it sleeps
		{`{"model_name": "M", "serial_number": "S", "smart_status": {"passed": false}}`, "/dev/mock (M, serial number S) reports a failed health check"},
		{`{"scsi_model_name": "M", "ata_smart_attributes": {"table": [{"name": "Current_Pending_Sector", "raw": {"value": 9}}]}}`, "9 unreadable"},
		{passed + `"ata_smart_attributes": {"table": [{"name": "Pending_Sector_Count", "raw": {"value": 1}}]}}`, "1 unreadable"},
		{passed + `"ata_smart_attributes": {"table": [{"name": "Current_Pending_ECC_Cnt", "raw": {"value": 1}}]}}`, "[]"},
		{passed + `"ata_smart_attributes": {"table": [{"name": "Current_Pending_ECC_Cnt", "raw": {"value": 2}}]}}`, "2 unreadable"},
		{passed + `"nvme_smart_health_information_log": {"percentage_used": 101}}`, "endurance"},
		{passed + `"model_name": "new"}`, "[]"},
		{passed + `"serial_number": "N", "nvme_smart_health_information_log": {"media_errors": 7}}`, "7 media errors"},
	} {
		smart.Run = func(_ context.Context, args ...string) []byte {
			if slices.Contains(args, "--scan") {
				return []byte(`{"devices": [{"name": "/dev/mock", "type": "scsi"}]}`)
			}
			return []byte(step[0])
		}
		if got := fmt.Sprint(smart.FailingDrives(t.Context())); !strings.Contains(got, step[1]) {
			t.Errorf("%s: got %s, want %s", step[0], got, step[1])
		}
	}
}

func TestListedDriveThatStopsAnswering(t *testing.T) {
	const healthy = `{"serial_number": "S", "smart_status": {"passed": true}}`
	var smart SMART
	for _, step := range []struct {
		state        string
		wantProblems int
	}{{"awake", 0}, {"asleep", 0}, {"dead", 1}, {"dead", 1}, {"awake", 0}} {
		smart.Run = func(_ context.Context, args ...string) []byte {
			switch {
			case slices.Contains(args, "--scan"):
				return []byte(`{"devices": [{"name": "/dev/mock", "type": "scsi"}]}`)
			case step.state == "awake":
				return []byte(healthy)
			case step.state == "asleep" && slices.Contains(args, "--nocheck=standby,0"):
				return []byte(`{"smartctl": {"exit_status": 0}}`)
			}
			return []byte(`{"smartctl": {"exit_status": 2}}`)
		}

		got := smart.FailingDrives(t.Context())
		if len(got) != step.wantProblems {
			t.Errorf("%s: got %q, want %d problems", step.state, got, step.wantProblems)
		}
	}
}
