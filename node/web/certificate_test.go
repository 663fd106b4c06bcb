package web

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/store/bubbletest"
)

const day = 24 * time.Hour

// userCertificate creates a certificate that is valid from now on, as a certificate authority would.
func userCertificate(t *testing.T) api.ConsoleOptions {
	issuer := &Server{CertificateDir: t.TempDir()}
	_, err := issuer.certificate(api.ConsoleOptions{})
	must(t, err)
	return api.ConsoleOptions{Certificate: filepath.Join(issuer.CertificateDir, "console.crt"), Key: filepath.Join(issuer.CertificateDir, "console.key")}
}

// idleListener accepts nothing, and does not keep a bubble's clock from advancing.
type idleListener struct {
	net.Listener
	ctx    context.Context
	cancel context.CancelFunc
}

func (l idleListener) Accept() (net.Conn, error) {
	<-l.ctx.Done()
	return nil, net.ErrClosed
}

func (l idleListener) Close() error {
	l.cancel()
	return nil
}

func (idleListener) Addr() net.Addr { return &net.TCPAddr{} }

// newIdleServer returns a server for a bubble, and a function that runs it once and returns its alarm.
func newIdleServer(t *testing.T) (s *Server, alarm func() string) {
	s = newServer(t, t.TempDir())
	s.Listen = func(string) (net.Listener, error) {
		ctx, cancel := context.WithCancel(t.Context())
		return idleListener{ctx: ctx, cancel: cancel}, nil
	}
	t.Cleanup(s.stopServing)

	var raised atomic.Value
	s.Alarm = func(on bool, text string) {
		if !on {
			text = ""
		}
		raised.Store(text)
	}
	return s, func() string {
		stop := task.Start(t.Context(), s.Run)
		defer stop()
		synctest.Wait()
		return raised.Load().(string)
	}
}

func TestWayBackToTheSelfSignedCertificate(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		s, _ := newIdleServer(t)
		fingerprint := func(options api.ConsoleOptions) string {
			link, err := s.Enable(t.Context(), options)
			must(t, err)
			return link.Fingerprint
		}

		selfSigned := fingerprint(api.ConsoleOptions{})
		if fingerprint(userCertificate(t)) == selfSigned || fingerprint(api.ConsoleOptions{}) == selfSigned {
			t.Fatal("the user's certificate is not served")
		}
		if fingerprint(api.ConsoleOptions{SelfSigned: true}) != selfSigned || fingerprint(api.ConsoleOptions{}) != selfSigned {
			t.Error("the user's certificate is still served")
		}
	})
}

func TestExpiringCertificateRaisesTheAlarm(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		s, alarm := newIdleServer(t)
		options := userCertificate(t)
		_, err := s.Enable(t.Context(), options)
		must(t, err)

		for _, step := range []struct {
			after time.Duration
			want  string
		}{{certificateLifetime - 15*day, ""}, {2 * day, "expires on"}, {14 * day, "has expired on"}} {
			time.Sleep(step.after)
			got := alarm()
			if !strings.Contains(got, step.want) || (got == "") != (step.want == "") {
				t.Errorf("the alarm is %q, want %q", got, step.want)
			}
		}

		_, err = s.Enable(t.Context(), options)
		if err == nil || !strings.Contains(err.Error(), "has expired") {
			t.Errorf("naming the expired certificate: %v", err)
		}
		_, err = s.Enable(t.Context(), api.ConsoleOptions{})
		if err != nil {
			t.Errorf("asking for a login link: %v", err)
		}
	})
}

func TestExpiredIntermediateRaisesTheAlarm(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		intermediate, err := os.ReadFile(userCertificate(t).Certificate)
		must(t, err)
		time.Sleep(certificateLifetime + day)

		options := userCertificate(t)
		leaf, err := os.ReadFile(options.Certificate)
		must(t, err)
		must(t, os.WriteFile(options.Certificate, append(leaf, intermediate...), 0o600))

		s, alarm := newIdleServer(t)
		_, err = s.Enable(t.Context(), options)
		must(t, err)
		if got := alarm(); !strings.Contains(got, "has expired") {
			t.Errorf("the alarm is %q", got)
		}
	})
}

func TestOwnCertificateIsRenewedBeforeItExpires(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		s, alarm := newIdleServer(t)
		_, err := s.Enable(t.Context(), api.ConsoleOptions{})
		must(t, err)
		pin := s.Status().KeyPin

		time.Sleep(certificateLifetime - 10*day)
		raised := alarm()
		status := s.Status()
		if raised != "" || time.Until(status.CertificateExpires.Time) < 800*day || status.KeyPin != pin {
			t.Errorf("the alarm is %q, and the console is %+v", raised, status)
		}
	})
}

func TestUnreadableRenewalKeepsTheConsoleServed(t *testing.T) {
	s, other := newSite(t, respondWith("{}")), newSite(t, respondWith("{}"))
	options := api.ConsoleOptions{Certificate: filepath.Join(other.CertificateDir, "console.crt"), Key: filepath.Join(other.CertificateDir, "console.key")}
	link, err := s.Enable(t.Context(), options)
	must(t, err)
	s.client = other.client

	must(t, os.Truncate(options.Certificate, 0))
	if s.servedFingerprint() != link.Fingerprint {
		t.Error("the last readable certificate is not served")
	}

	raised := make(chan bool, 1)
	s.Alarm = func(on bool, _ string) { raised <- on }
	stop := task.Start(t.Context(), s.Run)
	defer stop()
	if !<-raised {
		t.Error("no alarm is raised")
	}
}

func TestLinkFollowsTheHostsAddress(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		s, _ := newIdleServer(t)
		for _, host := range []string{"10.9.1.10", "10.9.2.10", "till.example"} {
			s.Host = host
			link, err := s.Enable(t.Context(), api.ConsoleOptions{})
			must(t, err)
			again, err := s.Enable(t.Context(), api.ConsoleOptions{})
			must(t, err)

			if !strings.HasPrefix(link.URL, "https://"+host+":7443/") || again.Fingerprint != link.Fingerprint {
				t.Errorf("at %s, the links are %+v and %+v", host, link, again)
			}
		}
	})
}
