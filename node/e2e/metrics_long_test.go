//go:build long

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// prometheus is a client of a Prometheus server that scrapes both nodes every second.
type prometheus struct {
	*http.Client
	addr string
}

func metricsAddr(h *lab.Host) string { return h.Addr + ":9743" }

// startPrometheus starts a real Prometheus server on the lab's network switch with the packaged
// alert rules. The rules' "for" durations are shortened to one second.
func startPrometheus(b *testbed) *prometheus {
	b.t.Helper()
	program, err := exec.LookPath("prometheus")
	if err != nil {
		b.t.Fatal("Prometheus is not installed:", err)
	}
	rules, err := os.ReadFile("../../packaging/package/files/alerts.yml")
	b.must(err)
	dir := b.t.TempDir()
	config := fmt.Sprintf(`
global: {scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: vmctl
    static_configs: [{targets: ["%s", "%s"]}]
`, metricsAddr(b.A), metricsAddr(b.B))
	b.must(errors.Join(
		os.WriteFile(filepath.Join(dir, "alerts.yml"), regexp.MustCompile(`for: \w+`).ReplaceAll(rules, []byte("for: 1s")), 0o600),
		os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(config), 0o600),
	))
	p := &prometheus{addr: lab.SwitchAddr + ":9090"}
	server := exec.Command("ip", "netns", "exec", b.SwitchNetNamespace(), program, "--config.file="+filepath.Join(dir, "prometheus.yml"),
		"--storage.tsdb.path="+filepath.Join(dir, "data"), "--web.listen-address="+p.addr)
	log, err := os.Create(filepath.Join(dir, "log"))
	b.must(err)
	defer log.Close()
	server.Stdout, server.Stderr = log, log
	b.must(server.Start())
	b.t.Cleanup(func() {
		_ = server.Process.Kill()
		_ = server.Wait()
		if b.t.Failed() {
			output, _ := os.ReadFile(log.Name())
			b.t.Logf("--- Prometheus\n%s", lab.LastLines(output, 20))
		}
	})
	dial := func(ctx context.Context, network, addr string) (conn net.Conn, err error) {
		nsErr := lab.RunInNetNamespace(b.SwitchNetNamespace(), func() error {
			conn, err = (&net.Dialer{}).DialContext(ctx, network, addr)
			return err
		})
		return conn, nsErr
	}
	p.Client = &http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DialContext: dial}}
	return p
}

// value returns the result of a query, and fails unless there is exactly one.
func (p *prometheus) value(query string) (string, error) {
	var answer struct {
		Data struct {
			Result []struct {
				Value [2]any `json:"value"`
			} `json:"result"`
		} `json:"data"`
	}
	response, err := p.Get("http://" + p.addr + "/api/v1/query?query=" + url.QueryEscape(query))
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if err := json.NewDecoder(response.Body).Decode(&answer); err != nil {
		return "", err
	}
	if len(answer.Data.Result) != 1 {
		return "", fmt.Errorf("%s has %d values", query, len(answer.Data.Result))
	}
	return fmt.Sprint(answer.Data.Result[0].Value[1]), nil
}

// waitForMetric waits until a query returns want.
func (b *testbed) waitForMetric(p *prometheus, query, want string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		got, err := p.value(query)
		if err == nil && got != want {
			err = fmt.Errorf("%s is %s, not %s", query, got, want)
		}
		return err
	}))
}

// TestPrometheus checks that Prometheus sees a guest fail over, and that the alert for the
// unreachable host fires and resolves.
func TestPrometheus(t *testing.T) {
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "resume"}, prepare: func(l *lab.Lab) error {
		return errors.Join(l.A.WriteAgentConfig("metrics: "+metricsAddr(l.A)+"\n"), l.B.WriteAgentConfig("metrics: "+metricsAddr(l.B)+"\n"))
	}})
	p := startPrometheus(b)
	guest, onA, onB := `{vm="`+lab.GuestName+`"}`, `{instance="`+metricsAddr(b.A)+`"}`, `{instance="`+metricsAddr(b.B)+`"}`
	b.waitForMetric(p, "sum(vmctl_guest_protected"+guest+" * on (instance) up"+onA+")", "1")
	b.waitForMetric(p, "sum(rate(vmctl_guest_disk_written_bytes_total"+guest+"[10s])) > bool 0", "1")
	b.waitForMetric(p, "sum(rate(vmctl_guest_cpu_seconds_total"+guest+"[10s])) > bool 0", "1")
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
	nodeDownAlerts := `count(ALERTS{alertname="VmctlNodeAway",alertstate="firing",instance="` + metricsAddr(b.A) + `"}) or vector(0)`
	b.waitForMetric(p, nodeDownAlerts, "1")
	b.waitForMetric(p, "sum(vmctl_guest_up"+guest+" * on (instance) up"+onB+")", "1")
	b.must(b.A.PowerOn(t.Context()))
	b.waitForMetric(p, nodeDownAlerts, "0")
	b.waitForMetric(p, "sum(vmctl_guest_protected"+guest+")", "1")
	b.lintMetrics(p, "http://"+metricsAddr(b.B)+"/metrics")
}

// lintMetrics checks a node's metrics with promtool.
func (b *testbed) lintMetrics(p *prometheus, from string) {
	b.t.Helper()
	tool, err := exec.LookPath("promtool")
	if err != nil {
		b.t.Fatal("promtool is not installed:", err)
	}
	answer, err := p.Get(from)
	b.must(err)
	defer answer.Body.Close()
	all, err := io.ReadAll(answer.Body)
	b.must(err)
	check := exec.Command(tool, "check", "metrics")
	check.Stdin = strings.NewReader(string(all))
	if out, err := check.CombinedOutput(); err != nil || len(out) > 0 {
		b.t.Errorf("promtool: %v: %s\n%s", err, out, all)
	}
}
