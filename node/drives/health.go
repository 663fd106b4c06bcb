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
	Run func(ctx context.Context, args ...string) []byte
	// Inventory must outlast a reboot, at which drives often vanish.
	Inventory Inventory
	problems  map[string]string
}

const smartctlTimeout = 30 * time.Second

// RunSmartctl is the SMART.Run of a real host. It returns nothing if smartmontools is not installed.
func RunSmartctl(ctx context.Context, args ...string) []byte {
	ctx, cancel := context.WithTimeout(ctx, smartctlTimeout)
	defer cancel()
	output, _ := disk.WithinDeadline(ctx, "smartctl "+strings.Join(args, " "), exec.CommandContext(ctx, "smartctl", args...).Output)
	return output
}

// FailingDrives describes each drive that expects to fail, has unreadable data, or has vanished.
func (s *SMART) FailingDrives(ctx context.Context) (problems []string) {
	var scan struct{ Devices []scannedDevice }
	err := json.Unmarshal(s.Run(ctx, "--json", "--scan"), &scan)
	if err == nil {
		s.examine(ctx, scan.Devices)
	}

	problems = slices.AppendSeq(s.Inventory.problems(time.Now()), maps.Values(s.problems))
	slices.Sort(problems)
	return slices.DeleteFunc(problems, func(problem string) bool { return problem == "" })
}

type scannedDevice struct{ Name, Type string }

func (s *SMART) examine(ctx context.Context, devices []scannedDevice) {
	before := s.problems
	s.problems = map[string]string{}

	var found []Drive
	for _, device := range devices {
		report := s.query(ctx, device)
		drive := Drive{
			Device: device.Name, Type: device.Type, Model: cmp.Or(report.Model, report.SCSIModel), Serial: report.Serial,
			MediaErrors: uint64(report.NVMe.MediaErrors),
		}
		if !isDetachable(device.Name) && report.Smartctl.ExitStatus&exitNoAnswer == 0 {
			found = append(found, drive)
		}

		symptoms := report.symptoms()
		if report.Status == nil && len(report.ATA.Table) == 0 { // some controllers pass on no status
			s.problems[drive.address()] = before[drive.address()]
		} else if len(symptoms) > 0 {
			s.problems[drive.address()] = fmt.Sprintf("%s reports %s", drive, strings.Join(symptoms, " and "))
		}
	}

	s.Inventory = s.Inventory.after(found, time.Now())
}

// exitNoAnswer is the bit of smartctl's exit status for a drive that cannot be opened or does not identify itself. A sleeping drive
// would set it too, but for the 0 in --nocheck.
const exitNoAnswer = 1 << 1

// query returns an empty report for a drive that does not answer.
func (s *SMART) query(ctx context.Context, device scannedDevice) (report smartReport) {
	kind := device.Type
	if kind == "scsi" { // without opening it, the scan calls a SATA drive that too
		kind = "auto"
	}

	output := s.Run(ctx, "--json", "--nocheck=standby,0", "--info", "--health", "--attributes", "--device="+kind, device.Name)
	err := json.Unmarshal(output, &report)
	if err != nil {
		return smartReport{}
	}
	return report
}

// pendingSectorLimits has smartmontools' names for the count of unreadable sectors, and the highest count that is harmless.
var pendingSectorLimits = map[string]uint64{
	"Current_Pending_Sector":  0,
	"Pending_Sector_Count":    0, // Intel and Solidigm
	"Current_Pending_ECC_Cnt": 1, // Crucial and Micron, some of whose healthy drives alternate between 0 and 1
}

type smartReport struct {
	Smartctl struct {
		ExitStatus int `json:"exit_status"`
	}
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
		PercentageUsed int         `json:"percentage_used"`
		MediaErrors    nvmeCounter `json:"media_errors"`
	} `json:"nvme_smart_health_information_log"`
}

// symptoms leaves out the counters that never fall, because their alarm could never end. It goes by the attributes' names, since
// vendors reuse their numbers.
func (r smartReport) symptoms() (list []string) {
	if r.Status != nil && !r.Status.Passed {
		list = append(list, "a failed health check")
	}
	for _, a := range r.ATA.Table {
		limit, countsPending := pendingSectorLimits[a.Name]
		if a.WhenFailed == "now" && a.Flags.Prefailure {
			list = append(list, a.Name+" beyond its threshold")
		} else if countsPending && a.Raw.Value > limit {
			list = append(list, fmt.Sprintf("%d unreadable sectors", a.Raw.Value))
		}
	}
	if r.NVMe.PercentageUsed >= 100 {
		list = append(list, "the end of its rated endurance")
	}
	return list
}
