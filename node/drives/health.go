package drives

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"os/exec"
	"slices"
	"strings"
	"time"

	"vmctl/vm/disk"
)

// DegradedArrays describes each mdraid array that lacks a member. blockDevices is /sys/block.
func DegradedArrays(blockDevices fs.FS) (problems []string) {
	arrays, _ := fs.Glob(blockDevices, "md*") // the pattern is valid
	for _, array := range arrays {
		read := func(name string) string {
			text, _ := fs.ReadFile(blockDevices, array+"/md/"+name) // levels without redundancy lack most files
			first, _, _ := strings.Cut(strings.TrimSpace(string(text)), " ")
			return first
		}
		if missing := read("degraded"); missing != "" && missing != "0" {
			problem := fmt.Sprintf("/dev/%s (%s) lacks %s of its %s drives", array, read("level"), missing, read("raid_disks"))
			if read("sync_action") == "recover" {
				problem += ", and is being rebuilt"
			}
			problems = append(problems, problem)
		} else if read("array_state") == "broken" {
			problems = append(problems, fmt.Sprintf("/dev/%s (%s) has lost a drive", array, read("level")))
		}
	}
	return problems
}

// SMART remembers what each drive has last reported, because a drive that sleeps or hangs reports nothing.
type SMART struct {
	// Run returns the output of smartctl. Its exit code is a bit mask that the output repeats.
	Run      func(ctx context.Context, args ...string) []byte
	problems map[string]string
}

const smartctlTimeout = 30 * time.Second

// RunSmartctl is the SMART.Run of a real host. It returns nothing if smartmontools is not installed.
func RunSmartctl(ctx context.Context, args ...string) []byte {
	ctx, cancel := context.WithTimeout(ctx, smartctlTimeout)
	defer cancel()
	output, _ := disk.WithinDeadline(ctx, "smartctl "+strings.Join(args, " "), exec.CommandContext(ctx, "smartctl", args...).Output)
	return output
}

// FailingDrives describes each drive that expects to fail, or has unreadable sectors.
func (s *SMART) FailingDrives(ctx context.Context) (problems []string) {
	var scan struct{ Devices []struct{ Name, Type string } }
	if json.Unmarshal(s.Run(ctx, "--json", "--scan"), &scan) == nil {
		before := s.problems
		s.problems = map[string]string{}
		for _, device := range scan.Devices {
			kind, key := device.Type, device.Name+" "+device.Type
			if kind == "scsi" { // without opening it, the scan calls a SATA drive that too
				kind = "auto"
			}
			var report smartReport
			output := s.Run(ctx, "--json", "--nocheck=standby", "--info", "--health", "--attributes", "--device="+kind, device.Name)
			if json.Unmarshal(output, &report) != nil || report.Status == nil && len(report.ATA.Table) == 0 { // some controllers pass on no status
				s.problems[key] = before[key]
			} else if symptoms := report.symptoms(); len(symptoms) > 0 {
				s.problems[key] = fmt.Sprintf("%s (%s, serial number %s) reports %s", device.Name,
					cmp.Or(report.Model, report.SCSIModel), report.Serial, strings.Join(symptoms, " and "))
			}
		}
	}
	return slices.DeleteFunc(slices.Sorted(maps.Values(s.problems)), func(problem string) bool { return problem == "" })
}

type smartReport struct {
	Model     string                 `json:"model_name"`
	SCSIModel string                 `json:"scsi_model_name"`
	Serial    string                 `json:"serial_number"`
	Status    *struct{ Passed bool } `json:"smart_status"`
	ATA       struct {
		Table []struct {
			Name       string
			WhenFailed string `json:"when_failed"`
			Flags      struct{ Prefailure bool }
			Raw        struct{ Value uint64 }
		}
	} `json:"ata_smart_attributes"`
	NVMe struct {
		PercentageUsed int `json:"percentage_used"`
	} `json:"nvme_smart_health_information_log"`
}

// symptoms leaves out the counters that never fall, because their alarm could never end. It goes by the attributes' names, since
// vendors reuse their numbers.
func (r smartReport) symptoms() (list []string) {
	if r.Status != nil && !r.Status.Passed {
		list = append(list, "a failed health check")
	}
	for _, a := range r.ATA.Table {
		if a.WhenFailed == "now" && a.Flags.Prefailure {
			list = append(list, a.Name+" beyond its threshold")
		} else if a.Name == "Current_Pending_Sector" && a.Raw.Value > 0 {
			list = append(list, fmt.Sprintf("%d unreadable sectors", a.Raw.Value))
		}
	}
	if r.NVMe.PercentageUsed >= 100 {
		list = append(list, "the end of its rated endurance")
	}
	return list
}
