package site_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/events"
	"vmctl/node/metrics"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// settle outlasts the publication of a change, and its arrival on the other hosts.
func settle() { time.Sleep(15 * time.Second) }

// pager is a notification program.
type pager string

func newPager(t *testing.T) pager {
	p := pager(filepath.Join(t.TempDir(), "page"))
	p.install(t)
	return p
}

func (p pager) install(t *testing.T) {
	syscall.ForkLock.RLock() // a concurrent child would hold the file open for writing
	defer syscall.ForkLock.RUnlock()
	err := os.WriteFile(string(p), []byte("#!/bin/sh\necho $VMCTL_NODE $VMCTL_KIND $VMCTL_STATE >>$0.log\n"), 0o700)
	if err != nil {
		t.Fatal(err)
	}
}

func (p pager) config() events.NotifyConfig {
	return events.NotifyConfig{{Exec: string(p), Least: "alarm"}}
}

// take returns the notifications since its last call.
func (p pager) take() string {
	text, _ := os.ReadFile(string(p) + ".log")
	_ = os.Remove(string(p) + ".log")
	return string(text)
}

func setNotify(host *agenttest.Agent, notify events.NotifyConfig) {
	host.Config.Notify = notify
	host.Restart()
	settle()
}

func wantTargets(host *agenttest.Agent, want ...pager) {
	host.T.Helper()
	status, err := host.Client.Status(host.T.Context())
	host.Must(err)

	var got []pager
	for _, target := range status.Node.Notify {
		got = append(got, pager(strings.TrimPrefix(target.Target, "exec ")))
	}
	if !slices.Equal(got, want) {
		host.T.Errorf("%s notifies %q, want %q", host.Node, got, want)
	}
}

func alarmText(host *agenttest.Agent, kind string) string {
	for _, alarm := range host.Alarms.List() {
		if alarm.Kind == kind {
			return alarm.Text
		}
	}
	return ""
}

// removeDead follows the manual up to the installation of the new host, which has an empty config file.
func removeDead(s *agenttest.Site, dead, survivor *agenttest.Agent) (output string) {
	s.Inject(agenttest.PowerCut, dead.Node)
	settle()
	output = clitest.MustRun(survivor, "vmctl cluster remove "+dead.Node+" --confirm-off")

	dead.Config.Notify, dead.Config.Thresholds, dead.Config.Labels = nil, metrics.Thresholds{}, nil
	s.ReplaceHost(dead.Node)
	return output
}

func join(host, member *agenttest.Agent) (output string) {
	token := clitest.Run(member, "vmctl cluster token").Stdout
	output = clitest.MustRun(host, "vmctl cluster join --token "+token)
	settle()
	return output
}

func withSites(t *testing.T, test func(*testing.T, *agenttest.Site)) {
	for _, hosts := range []int{2, 3} {
		t.Run(fmt.Sprint(hosts, " hosts"), func(t *testing.T) { agenttest.WithSite(t, hosts, test) })
	}
}

func TestNotificationsOutliveEveryHost(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		p := newPager(t)
		s.A.Config.Thresholds.HostCPU = new(70.0)
		setNotify(s.A, p.config())

		for _, hosts := range [][2]*agenttest.Agent{{s.A, s.B}, {s.B, s.A}} {
			dead, survivor := hosts[0], hosts[1]
			p.take()
			removeDead(s, dead, survivor)
			if got := p.take(); !strings.Contains(got, survivor.Node+" peer-lost on") {
				t.Errorf("after the loss of %s, the notifications are %q", dead.Node, got)
			}

			join(dead, survivor)
			wantTargets(dead, p)
			if cpu := dead.Settings.Thresholds().HostCPU; cpu == nil || *cpu != 70 {
				t.Errorf("the new %s has lost the threshold", dead.Node)
			}
		}

		s.A.Restart()
		wantTargets(s.A, p)
	})
}

func TestOwnFileOverridesTheSite(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		first, second := newPager(t), newPager(t)
		s.A.Config.Thresholds = metrics.Thresholds{HostCPU: new(70.0), Temperature: new(60.0)}
		s.B.Config.Thresholds = metrics.Thresholds{HostCPU: new(80.0)}
		setNotify(s.A, first.config())
		setNotify(s.B, second.config())
		wantTargets(s.B, second)
		wantTargets(s.C, first, second)
		if got := s.B.Settings.Thresholds(); *got.HostCPU != 80 || *got.Temperature != 60 {
			t.Errorf("b has the thresholds %v and %v", *got.HostCPU, *got.Temperature)
		}

		setNotify(s.B, events.NotifyConfig{})
		wantTargets(s.B)
		wantTargets(s.C, first)

		setNotify(s.A, nil)
		wantTargets(s.A)
		wantTargets(s.C)
	})
}

func TestTargetsOfAFormerHostEndWithTheNextChange(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		former, next := newPager(t), newPager(t)
		setNotify(s.A, former.config())
		removeDead(s, s.A, s.B)
		join(s.A, s.B)

		setNotify(s.B, next.config())
		wantTargets(s.A, next)
		if said := s.B.Logged("setting-replaced"); len(said) != 1 || !strings.Contains(said[0], string(former)) {
			t.Errorf("the events are %q", said)
		}
	})
}

func TestHostReturnsToTheTargetsOfAFormerHost(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		former, own := newPager(t), newPager(t)
		setNotify(s.A, former.config())
		setNotify(s.B, own.config())
		removeDead(s, s.A, s.B)
		join(s.A, s.B)

		setNotify(s.B, nil)
		wantTargets(s.A, former)
		wantTargets(s.B, former)
	})
}

// newWebhook must be called outside the site's bubble, whose clock an open connection would stop.
func newWebhook(t *testing.T) events.NotifyTarget {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	server.Config.SetKeepAlivesEnabled(false)
	server.Start()
	t.Cleanup(server.Close)
	return events.NotifyTarget{Webhook: server.URL, Least: "alarm"}
}

func TestRevokedHostsTargetsEndIfTheSiteHasOthers(t *testing.T) {
	planted := newWebhook(t)
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		p := newPager(t)
		setNotify(s.A, events.NotifyConfig{planted})
		setNotify(s.B, p.config())

		said := oneLine(clitest.Run(s.C, "vmctl cluster revoke a").Output())
		settle()
		wantTargets(s.C, p)
		if !strings.Contains(said, planted.Name()) {
			t.Errorf("the command says: %s", said)
		}
	})
}

func TestRevokedHostsLastTargetsAreListed(t *testing.T) {
	planted := newWebhook(t)
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		program, next := newPager(t), newPager(t)
		setNotify(s.A, append(program.config(), planted))

		said := oneLine(clitest.Run(s.B, "vmctl cluster revoke a").Output())
		_, exposed, _ := strings.Cut(said, "gives away")
		if !strings.Contains(said, string(program)) || !strings.Contains(exposed, planted.Name()) || !strings.Contains(exposed, "`notify`") {
			t.Errorf("the command says: %s", said)
		}
		settle()
		s.B.Restart()
		for _, host := range s.Agents[1:] {
			wantTargets(host, pager(planted.Name()))
		}

		setNotify(s.B, next.config())
		for _, host := range s.Agents[1:] {
			wantTargets(host, next)
		}
	})
}

func TestRevocationThatSilencesTheSiteRaisesAnAlarm(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		p := newPager(t)
		setNotify(s.A, p.config())
		clitest.MustRun(s.B, "vmctl cluster revoke a")
		wantTargets(s.B)
		if text := alarmText(s.B, "host-incomplete"); !strings.Contains(text, string(p)) {
			t.Errorf("the alarm is %q", text)
		}

		setNotify(s.B, p.config())
		if text := alarmText(s.B, "host-incomplete"); text != "" {
			t.Errorf("with a target of its own, the alarm is %q", text)
		}
	})
}

func TestMissingProgramOfTheSiteRaisesAnAlarm(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		p := newPager(t)
		setNotify(s.A, p.config())
		s.Must(os.Remove(string(p)))
		s.B.Restart()
		settle()
		if text := alarmText(s.B, "host-incomplete"); !strings.Contains(text, string(p)) || alarmText(s.B, "configuration") != "" {
			t.Errorf("b has the alarms %v", s.B.Alarms.List())
		}

		p.install(t)
		settle()
		if text := alarmText(s.B, "host-incomplete"); text != "" {
			t.Errorf("with the program, the alarm is %q", text)
		}
	})
}

func TestSharedSecretsStaySecret(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		// No server can listen on port 0.
		file := filepath.Join(t.TempDir(), "secret")
		s.Must(os.WriteFile(file, []byte("hunter-one\n"), 0o600))
		s.A.Config.Notify = events.NotifyConfig{{Webhook: "http://127.0.0.1:0/hunter-url", SecretFile: file, Least: "alarm"}}
		s.A.Restart()
		settle()

		s.Must(os.WriteFile(file, []byte("hunter-two\n"), 0o600))
		settle()
		s.Must(os.Remove(file))
		settle()
		if got := s.B.Settings.Notify(); len(got) != 1 || got[0].Secret != "hunter-two" {
			t.Errorf("b has the targets %+v", got)
		}

		s.B.Journal.Flush()
		logged, err := s.B.Journal.EventsAfter(0)
		s.Must(err)
		shown, err := json.Marshal(logged)
		s.Must(err)
		for _, command := range []string{"status", "node status", "cluster status", "alarm ls"} {
			shown = append(shown, clitest.Run(s.B, "vmctl "+command+" --output json").Output()...)
		}
		if text := string(shown) + s.Log(); strings.Contains(text, "hunter") {
			t.Errorf("a secret is shown in:\n%s", text)
		}
	})
}

func TestConsoleFollowsTheSite(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		wantConsole := func(host *agenttest.Agent, want string) {
			t.Helper()
			settle()
			status, err := host.Client.Status(t.Context())
			s.Must(err)

			got := ""
			if status.Node.Console != nil {
				got = status.Node.Console.URL
			}
			if got != want {
				t.Errorf("the console of %s is at %q, want %q", host.Node, got, want)
			}
		}

		clitest.MustRun(s.A, "vmctl console enable --listen a:8443")
		wantConsole(s.B, "https://b:8443")
		clitest.MustRun(s.A, "vmctl console disable")
		wantConsole(s.B, "")

		clitest.MustRun(s.A, "vmctl console enable --listen a:8443")
		settle()
		removeDead(s, s.A, s.B)
		join(s.A, s.B)
		wantConsole(s.A, "https://a:8443")

		clitest.MustRun(s.B, "vmctl console disable")
		s.B.Restart()
		wantConsole(s.B, "")
		wantConsole(s.A, "https://a:8443")

		clitest.MustRun(s.A, "vmctl console disable")
		settle()
		removeDead(s, s.B, s.A)
		join(s.B, s.A)
		wantConsole(s.B, "")
	})
}

// TestReplaceAServer takes the steps of the manual's page.
func TestReplaceAServer(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		tap := specs.Offer{Links: map[string]specs.Link{"tap0": {Path: []specs.Interface{{Name: "tap0", MTU: 9000}}}}}
		dir := t.TempDir()
		for _, host := range s.Agents {
			host.Peers.SetOffer(tap)
		}
		clitest.MustRun(s.B, "vmctl pool add fast dir:"+dir+" --default")
		spec := agenttest.Spec("db", specs.ProtectRestart)
		spec.NICs = []specs.NIC{{Type: specs.NICTap, Tap: "tap0"}}
		spec.Protection.ReplicaOn = "b"
		s.A.MustRun(spec)
		settle()

		addPool := "`vmctl pool add fast dir:" + dir + " --default`"
		removal := removeDead(s, s.B, s.A)
		s.Must(os.RemoveAll(filepath.Join(dir, "b")))
		joining := join(s.B, s.A)
		alarm := alarmText(s.B, "host-incomplete")
		for _, text := range []string{removal, joining, alarm} {
			if text = strings.Join(strings.Fields(text), " "); !strings.Contains(text, addPool) || !strings.Contains(text, "tap0 with MTU 9000") {
				t.Errorf("the pool or the link is missing in: %s", text)
			}
		}

		clitest.Follow(s.B, alarm, "pool add")
		s.B.Peers.SetOffer(tap)
		time.Sleep(time.Minute)
		wantProtected(s)
	})
}

func TestReplacementIsNotToldOfALinkThatItHas(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		tap := specs.Offer{Links: map[string]specs.Link{"tap0": {}}}
		s.B.Peers.SetOffer(tap)
		spec := agenttest.Spec("print", specs.ProtectNone)
		spec.NICs = []specs.NIC{{Type: specs.NICTap, Tap: "tap0"}}
		s.B.MustRun(spec)
		settle()

		removeDead(s, s.B, s.A)
		clitest.MustRun(s.A, "vmctl vm rm print --force")
		join(s.B, s.A)
		s.B.Peers.SetOffer(tap)
		settle()
		if text := alarmText(s.B, "host-incomplete"); text != "" {
			t.Errorf("the alarm says: %s", text)
		}
	})
}

// wantProtected checks that the site is protected, and has no alarm.
func wantProtected(s *agenttest.Site) {
	s.T.Helper()
	if text := clitest.Run(s.A, "vmctl status").Output(); !strings.HasPrefix(text, "PROTECTED") {
		s.T.Errorf("the status is:\n%s", text)
	}
	for _, host := range s.Agents {
		if alarms := host.Alarms.List(); !slices.Equal(alarms, []api.Alarm{}) {
			s.T.Errorf("%s has the alarms %v", host.Node, alarms)
		}
	}
}
