package faults

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

const consoleAddr = "127.0.0.1:7443"

// dialFromHostA dials from the network namespace of host a.
func (s *site) dialFromHostA(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = lab.RunInNetNamespace(s.A.NetNamespace(), func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// consoleClient enables the web console on host a, creates a token with the given role, and returns
// a function that sends GET requests with that token.
func (s *site) consoleClient(role api.AccountRole) func(ctx context.Context, path string) (*http.Response, error) {
	s.t.Helper()
	gate := api.AccessClient{Client: s.A.API()}
	_, err := gate.Enable(s.t.Context(), api.ConsoleOptions{Listen: consoleAddr})
	s.must(err)
	account, err := gate.SetAccount(s.t.Context(), api.Account{Name: string(role), Role: role})
	s.must(err)
	transport := &http.Transport{DialContext: s.dialFromHostA, MaxIdleConnsPerHost: 400, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	s.t.Cleanup(transport.CloseIdleConnections)
	return func(ctx context.Context, path string) (*http.Response, error) {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+consoleAddr+path, nil)
		if err != nil {
			return nil, err
		}
		request.Header.Set("Authorization", "Bearer "+account.Secret)
		return transport.RoundTrip(request)
	}
}

// agentPeakRSS returns the peak resident memory of the agent on host a, in MiB.
func (s *site) agentPeakRSS() int {
	s.t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.A.AgentProcess().Pid))
	s.must(err)
	peak, err := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s*(\d+)`).FindSubmatch(status)[1]))
	s.must(err)
	return peak >> 10
}

// TestClientLimits checks that a single client can neither inflate the agent's memory nor lock
// other clients out.
func TestClientLimits(t *testing.T) {
	regress(t, startStandalone, []fault{
		{"a spec repeats one key", "the agent's peak", func(s *site) string {
			_, err := s.A.API().Create(s.t.Context(), []byte(strings.Repeat("name: x\n", 1000)))
			if peak := s.agentPeakRSS(); err == nil || !strings.Contains(err.Error(), "already defined") || len(err.Error()) > 1000 || peak >= 80 {
				return fmt.Sprintf("the agent's peak is %d MiB, and it answers %.200v", peak, err)
			}
			return ""
		}},
		{"idle connections fill the console", "locked out", func(s *site) string {
			get := s.consoleClient(api.Administer)
			for range 1100 {
				conn, err := s.dialFromHostA(s.t.Context(), "tcp", consoleAddr)
				s.must(err)
				defer conn.Close()
			}
			ctx, cancel := context.WithTimeout(s.t.Context(), 7*time.Second) // expires before the idle connections time out
			defer cancel()
			response, err := get(ctx, "/v1/status")
			if err != nil {
				return "the administrator is locked out: " + err.Error()
			}
			defer response.Body.Close()
			if response.StatusCode != http.StatusOK {
				return response.Status
			}
			return ""
		}},
	})
}
