package packages

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/store/needtest"
)

// readUnit returns the KEY=VALUE settings of a packaged systemd unit.
func readUnit(t *testing.T, name string) map[string][]string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(sharedBuild(t).tree, "usr/lib/systemd/system", name))
	if err != nil {
		t.Fatal(err)
	}
	settings := map[string][]string{}
	for line := range strings.Lines(string(data)) {
		if key, value, ok := strings.Cut(strings.TrimSpace(line), "="); ok && !strings.HasPrefix(key, "#") {
			settings[key] = append(settings[key], value)
		}
	}
	return settings
}

func TestAgentUnit(t *testing.T) {
	settings := readUnit(t, "vmctl.service")
	for key, want := range map[string]string{
		"Type": "notify", "NotifyAccess": "main", "WatchdogSec": "10",
		"ExecStart": "/usr/bin/vmctl node run --config /etc/vmctl/vmctl.yaml",
		// The agent must restart before a 2 s lease expires, and systemd must never give up on it.
		"Restart": "always", "RestartSec": "200ms", "StartLimitIntervalSec": "0",
		// Guests and their sockets outlive the agent.
		"KillMode": "process", "RuntimeDirectory": "vmctl", "RuntimeDirectoryPreserve": "yes", "OOMPolicy": "continue",
		"RuntimeDirectoryMode": "0700", "StateDirectory": "vmctl", "StateDirectoryMode": "0700",
		"LimitMEMLOCK": "infinity", "TasksMax": "infinity", "WantedBy": "multi-user.target",
	} {
		if got := settings[key]; !slices.Equal(got, []string{want}) {
			t.Errorf("%s=%q, want %q", key, got, want)
		}
	}
	// QEMU would inherit these settings and fail: TCG generates code, guards use real-time
	// scheduling, disks may be anywhere, and QEMU needs the kvm, tun and vhost-net devices.
	for _, key := range []string{
		"MemoryDenyWriteExecute", "RestrictRealtime", "PrivateDevices", "DevicePolicy", "DeviceAllow", "ProtectClock", "PrivateNetwork",
		"PrivateMounts", "PrivateTmp", "ProtectHome", "ProtectSystem", "ReadOnlyPaths", "SystemCallFilter", "User", "DynamicUser", "PrivateUsers",
		"MemoryMax", "ProtectControlGroups", "ProtectKernelTunables",
		// A Go program aborted by the watchdog exits with status 2, the same as for a usage error.
		"RestartPreventExitStatus",
	} {
		if settings[key] != nil {
			t.Errorf("%s=%q would break guests", key, settings[key])
		}
	}
	for _, capability := range []string{"CAP_SYS_NICE", "CAP_IPC_LOCK", "CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_SYS_PTRACE", "CAP_SYS_RESOURCE", "CAP_KILL"} {
		if dropped := settings["CapabilityBoundingSet"]; strings.Contains(strings.Join(dropped, " "), capability) {
			t.Errorf("%s is dropped", capability)
		}
	}
}

// The agent opens the image of a SATA disk through /proc of a QEMU that runs as another user, and then traces that QEMU.
func TestAgentUnitAllowsWriteThrough(t *testing.T) {
	settings := readUnit(t, "vmctl.service")
	for _, key := range []string{"ProtectProc", "PrivatePIDs", "AppArmorProfile", "SELinuxContext"} {
		if settings[key] != nil {
			t.Errorf("%s=%q may hide QEMU from the agent", key, settings[key])
		}
	}
	for _, set := range settings["CapabilityBoundingSet"] {
		if !strings.HasPrefix(set, "~") || strings.Contains(set, "CAP_SYS_PTRACE") || strings.Contains(set, "CAP_DAC_OVERRIDE") {
			t.Errorf("CapabilityBoundingSet=%s drops what the agent needs", set)
		}
	}
}

func TestWitnessUnit(t *testing.T) {
	settings := readUnit(t, "vmctl-witness.service")
	for key, want := range map[string]string{
		"Type": "notify", "ExecStart": "/usr/bin/vmctl witness run --state-dir /var/lib/vmctl-witness",
		"DynamicUser": "yes", "StateDirectory": "vmctl-witness", "StateDirectoryMode": "0700", "CapabilityBoundingSet": "",
		"Restart": "always", "StartLimitIntervalSec": "0",
	} {
		if got := settings[key]; !slices.Equal(got, []string{want}) {
			t.Errorf("%s=%q, want %q", key, got, want)
		}
	}
	if settings["WatchdogSec"] != nil {
		t.Error("WatchdogSec is set, but the witness sends no keepalives")
	}
}

// TestUnitsVerify checks the units with systemd-analyze.
func TestUnitsVerify(t *testing.T) {
	needtest.Programs(t, "systemd-analyze")
	analyze, err := exec.LookPath("systemd-analyze")
	if err != nil {
		t.Fatalf("%v; `make deps` installs it", err)
	}
	b := sharedBuild(t)
	for _, name := range []string{"vmctl.service", "vmctl-witness.service"} {
		data, err := os.ReadFile(filepath.Join(b.tree, "usr/lib/systemd/system", name))
		if err != nil {
			t.Fatal(err)
		}
		// Point the unit at the extracted binary, because vmctl is not installed here.
		text := strings.ReplaceAll(string(data), "/usr/bin/vmctl", filepath.Join(b.tree, "usr/bin/vmctl"))
		file := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		if out := run(t, analyze, "verify", "--man=no", file); out != "" {
			t.Errorf("%s: %s", name, out)
		}
		if name == "vmctl-witness.service" { // an exposure score of 100 means no hardening
			run(t, analyze, "security", "--no-pager", "--offline=yes", "--threshold=20", file)
		}
	}
}
