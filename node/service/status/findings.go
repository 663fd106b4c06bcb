package status

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/doctor"
)

// ExamineCluster implements api.SupportReporter.
func (s *Support) ExamineCluster(ctx context.Context) ([]api.Finding, error) {
	status, err := s.status.Status(ctx)
	if err != nil {
		return nil, err
	}
	return viewFindings(ClusterFindings(status)), nil
}

func viewFindings(findings []doctor.Finding) (views []api.Finding) {
	for _, f := range findings {
		views = append(views, api.Finding{Grade: string(f.Grade), Subject: f.Subject, Found: f.Found, Advice: f.Advice})
	}
	return views
}

// ClusterFindings returns the findings of `vmctl doctor` that follow from a node's status.
func ClusterFindings(status api.Status) (findings []doctor.Finding) {
	for _, text := range CPUOvercommitWarnings(status.Cluster) {
		findings = append(findings, doctor.Finding{Grade: doctor.GradeWarning, Subject: "CPUs", Found: text,
			Advice: "the guests will run, but more slowly; give them fewer CPUs if that is a problem"})
	}
	return slices.Concat(findings, watchdogFindings(status), redundancyFindings(status))
}

// CPUOvercommitWarnings returns a warning for each node that would run more virtual CPUs after a failover than it has CPUs.
func CPUOvercommitWarnings(cluster *api.Cluster) (warnings []string) {
	if cluster == nil || len(cluster.Members) < 2 {
		return nil
	}

	for i, m := range cluster.Members {
		if m.CPUs == 0 || m.NeededCPUs <= m.CPUs {
			continue
		}
		failed := "another node"
		if len(cluster.Members) == 2 {
			failed = cluster.Members[1-i].Name
		}
		warnings = append(warnings, "if "+failed+" fails, "+admission.CPUOvercommitText(m.Name, m.NeededCPUs, m.CPUs))
	}
	return warnings
}

// watchdogFindings checks that the lease lasts long enough for the hardware watchdog to reset
// this host before its guests fail over.
func watchdogFindings(status api.Status) []doctor.Finding {
	if status.Cluster == nil || status.Node.WatchdogLeaseSeconds == 0 {
		return nil
	}
	required, actual := status.Node.WatchdogLeaseSeconds, status.Cluster.LeaseSeconds
	finding := doctor.Finding{Grade: doctor.GradeOK, Subject: "lease",
		Found: fmt.Sprintf("lasts %g s; the watchdog %s needs at least %g s", actual, status.Node.Watchdog, required)}
	if actual < required {
		finding.Grade = doctor.GradeWarning
		finding.Advice = fmt.Sprintf("the watchdog resets this host too late for a safe failover; run `vmctl ha timing %gs`", required)
	}
	return []doctor.Finding{finding}
}

// redundancyFindings reports the uplinks, the paths to the other nodes and failed storage.
func redundancyFindings(status api.Status) (findings []doctor.Finding) {
	for _, u := range status.Node.Uplinks {
		finding := doctor.Finding{Grade: doctor.GradeOK, Subject: "uplink", Found: u.Bridge + " reaches the LAN"}
		if !u.Up {
			finding.Grade, finding.Found = doctor.GradeWarning, u.Bridge+": "+u.Reason
			finding.Advice = "guests on this bridge are unreachable on this host; check the cable and the switch port"
		}
		findings = append(findings, finding)
	}
	for i := 0; status.Cluster != nil && i < len(status.Cluster.Members); i++ {
		peer := status.Cluster.Members[i]
		for _, p := range peer.Paths {
			finding := doctor.Finding{Grade: doctor.GradeOK, Subject: "path to " + peer.Name, Found: p.Addr + " answers"}
			switch {
			case !p.Up:
				finding.Grade, finding.Found = doctor.GradeWarning, p.Addr+" does not answer"
				finding.Advice = "check the cable, the firewall, and `listen` on " + peer.Name
			case len(peer.Paths) == 1:
				finding.Found = p.Addr + " answers, and is the only path"
				finding.Advice = "if it fails, guests are not protected; `listen` takes a second address, such as one on a direct cable"
			}
			findings = append(findings, finding)
		}
	}
	for _, p := range status.Node.Pools {
		if p.Problem != "" {
			findings = append(findings, doctor.Finding{Grade: doctor.GradeWarning, Subject: "pool " + p.Name, Found: p.Problem,
				Advice: "mount or repair its storage; its guests and replicas wait for it"})
		}
	}
	for _, alarm := range status.Node.Alarms {
		if alarm.Kind == "disk-failed" || alarm.Kind == "shared-storage-lost" {
			findings = append(findings, doctor.Finding{Grade: doctor.GradeWarning, Subject: "disks", Found: alarm.Text,
				Advice: "check the drive with `dmesg` and `smartctl -a`, or the file server"})
		}
		if alarm.Kind == "write-through-failed" || alarm.Kind == "qcow2-on-sata" { // the agent may be more confined than the command
			findings = append(findings, doctor.Finding{Grade: doctor.GradeWarning, Subject: "SATA disks", Found: alarm.Text,
				Advice: "see " + alarm.Kind + " in /usr/share/doc/vmctl/docs/reference/alarms.md"})
		}
	}
	return findings
}
