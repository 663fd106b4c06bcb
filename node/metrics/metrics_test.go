package metrics

import (
	"context"
	"errors"
	"log/slog"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"vmctl/node/api"
	"vmctl/store/bubbletest"
)

type fakeSource struct {
	status   api.Status
	usage    api.NodeUsage
	usageErr error
}

func (k fakeSource) Status(context.Context) (api.Status, error)   { return k.status, nil }
func (k fakeSource) Usage(context.Context) (api.NodeUsage, error) { return k.usage, k.usageErr }

// sampleSource returns a source with a fully populated protected guest and two unprotected ones.
func sampleSource() fakeSource {
	at, fits, age, pressure := api.Time{Time: time.Unix(1000, 0)}, true, 0.25, 0.5
	card := api.NICUsage{Name: "52:54:00:00:00:01", ReceivedBytes: 7}
	return fakeSource{
		status: api.Status{
			Node: api.Node{
				Name: "a", Version: `1"\`, Alarms: []api.Alarm{{Kind: "peer-lost", Since: at}}, Console: &api.ConsoleStatus{CertificateExpires: at},
			},
			Cluster: &api.Cluster{
				Members: []api.Member{{Name: "a"}, {Name: "b", Fits: &fits}},
				Witness: &api.Witness{Name: "w", Reachable: true},
				Etcd:    &api.EtcdStatus{Problem: "no quorum"},
			},
			DR: []api.DRGuest{
				{VM: "till", UUID: "1", Site: "hq", Node: "a", Here: true, RPOSeconds: 60, AgeSeconds: &age},
				{VM: "new", UUID: "2", Site: "leeds", Node: "a", RPOSeconds: 60},
				{VM: "ended", Node: "a", State: api.DREnded}, {VM: "sent-by-b", Node: "b"},
			},
			VMs: []api.VM{
				{
					Name: "till", PID: 1, State: "running", Run: true, Memory: "512M", RPOSeconds: &age,
					Lease:      &api.Lease{Required: true, RemainingSeconds: 1.5},
					Protection: api.Protection{Level: "ft", Now: "ft", Output: &api.OutputBufferingStats{MedianMS: 20, P99MS: 50}},
					Checkpoint: &api.Checkpoint{Sequence: 9, PauseMS: 5}, Replica: &api.Replica{State: "synced", Resync: &api.Resync{}},
					Backup: &api.GuestBackup{Time: &at, Tried: &api.RestoreTestResult{Made: at}}, GuestAgent: &api.GuestAgent{},
				},
				{Name: "spare", State: "stopped", Memory: "1G", Protection: api.Protection{Level: "none"}},
				{Name: "silent", State: api.StateUnknown, Run: true, Memory: "1G", Protection: api.Protection{Level: "none"}},
			},
		},
		usage: api.NodeUsage{
			Host: api.HostUsage{MemoryPressure: &pressure, Celsius: &age, SpaceBytes: 1, Cards: []api.NICUsage{card}},
			Guests: []api.GuestUsage{{
				VM: "till", CPUSeconds: 3, MemoryUsed: &pressure,
				Disks: []api.DiskUsage{{Name: "disk0", WrittenBytes: 4096}}, Cards: []api.NICUsage{card},
				Dropped: []api.DroppedFrames{{MAC: card.Name, Cause: "allow-in", Frames: 12}, {MAC: card.Name, Cause: "vlan", Frames: 1}},
			}},
		},
	}
}

func scrape(t *testing.T, source StatusAndUsageSource) string {
	t.Helper()
	answer := httptest.NewRecorder()
	newScrapeHandler(source, slog.New(slog.DiscardHandler)).ServeHTTP(answer, httptest.NewRequest("GET", "/metrics", nil))
	if answer.Code != 200 {
		t.Fatalf("%d: %s", answer.Code, answer.Body)
	}
	return answer.Body.String()
}

func TestMetrics(t *testing.T) {
	all := scrape(t, sampleSource())
	for _, line := range []string{
		`vmctl_build_info{accel="",qemu="",version="1\"\\"} 1`, `vmctl_alarm_start_time_seconds{kind="peer-lost",vm=""} 1000`,
		`vmctl_peer_up{peer="b"} 0`, `vmctl_witness_up{witness="w"} 1`, `vmctl_etcd_up 0`, `vmctl_console_certificate_expiry_time_seconds 1000`,
		`vmctl_guest_up{vm="till"} 1`, `vmctl_guest_up{vm="spare"} 0`,
		`vmctl_guest_memory_bytes{vm="spare"} 1.073741824e+09`, `vmctl_guest_protected{vm="till"} 1`,
		`vmctl_guest_checkpoint_age_seconds{vm="till"} 0.25`, `vmctl_guest_checkpoints_total{vm="till"} 9`,
		`vmctl_guest_tried_backup_works{vm="till"} 1`, `vmctl_guest_memory_used_ratio{vm="till"} 0.5`,
		`vmctl_guest_disk_written_bytes_total{disk="disk0",vm="till"} 4096`, `vmctl_guest_network_receive_bytes_total{card="52:54:00:00:00:01",vm="till"} 7`,
		`vmctl_guest_network_filtered_total{card="52:54:00:00:00:01",cause="allow-in",vm="till"} 12`,
		`vmctl_guest_network_filtered_total{card="52:54:00:00:00:01",cause="vlan",vm="till"} 1`,
		`vmctl_dr_copy_age_seconds{site="hq",uuid="1",vm="till"} 0.25`, `vmctl_dr_rpo_seconds{site="hq",uuid="1",vm="till"} 60`,
		`vmctl_dr_here{site="hq",uuid="1",vm="till"} 1`, `vmctl_dr_here{site="leeds",uuid="2",vm="new"} 0`,
		`vmctl_host_memory_pressure_ratio 0.5`, `vmctl_host_network_receive_bytes_total{card="52:54:00:00:00:01"} 7`,
	} {
		if !strings.Contains(all, "\n"+line+"\n") {
			t.Errorf("missing %s", line)
		}
	}
	for _, unknown := range []string{
		`checkpoint_age_seconds{vm="spare"}`, `guest_protected{vm="spare"}`, `lease_remaining_seconds{vm="spare"}`,
		`backup_time_seconds{vm="spare"}`, `guest_up{vm="silent"}`, `dr_copy_age_seconds{site="leeds"`, `vm="ended"`, `vm="sent-by-b"`,
	} {
		if strings.Contains(all, unknown) {
			t.Errorf("%s is exported although its value is unknown", unknown)
		}
	}
	if t.Failed() {
		t.Log(all)
	}
}

// Metric names, units and help texts pass the Prometheus linter.
func TestMetricsPassLint(t *testing.T) {
	all := prometheus.NewPedanticRegistry()
	all.MustRegister(collector{sampleSource()})
	problems, err := testutil.GatherAndLint(all)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range problems {
		t.Errorf("%s: %s", p.Metric, p.Text)
	}
}

// Status metrics are exported even if usage cannot be measured.
func TestStatusIsExportedWithoutUsage(t *testing.T) {
	source := sampleSource()
	source.usageErr = errors.New("no /proc")
	if all := scrape(t, source); !strings.Contains(all, `vmctl_guest_up{vm="till"} 1`) || strings.Contains(all, "vmctl_host_cpus") {
		t.Error(all)
	}
}

// hangingSource has guests that use up the whole usage timeout.
type hangingSource struct{ fakeSource }

func (h hangingSource) Usage(ctx context.Context) (api.NodeUsage, error) {
	<-ctx.Done()
	return h.usage, nil
}

func (h hangingSource) Status(ctx context.Context) (api.Status, error) { return h.status, ctx.Err() }

// Hung guests leave enough time to export the status of all guests.
func TestHungGuestsDoNotBlockScrape(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		if all := scrape(t, hangingSource{sampleSource()}); !strings.Contains(all, `vmctl_guest_up{vm="till"} 1`) {
			t.Error(all)
		}
	})
}

func TestCheckAddr(t *testing.T) {
	for addr, good := range map[string]bool{
		"127.0.0.1:9743": true, ":9743": true, "[::1]:9743": true, "/run/vmctl/metrics.sock": true,
		"": false, "9743": false, "host": false, "host:": false, "host:0": false, "metrics.sock": false,
	} {
		if err := CheckListenAddr(addr); (err == nil) != good {
			t.Errorf("%q: %v", addr, err)
		}
	}
}
