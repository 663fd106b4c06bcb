package web

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/throttle"
	"vmctl/vm/wait"
)

const defaultListen = ":7443"

// Server runs the web console and implements api.AccessManager.
type Server struct {
	*Authenticator
	Options         records.Settings[api.ConsoleOptions]
	SiteOptions     func() []api.ConsoleOptions // those of the other hosts; may be nil
	Listen          func(addr string) (net.Listener, error)
	Socket          string // path of the agent's API socket
	DialSocket      func(ctx context.Context, path string) (net.Conn, error)
	CertificateDir  string // directory of the self-signed certificate
	Host            string // address by which clients reach this host; if empty, the hostname
	RecordEvent     func(kind, text string)
	Audit           DeniedRequestAuditor // if nil, rejected requests are not recorded
	Alarm           func(on bool, text string)
	BackupLocations func() []string // what only admins may read in errors and alarms; may be nil
	OnStatusChange  func()          // may be nil
	Links           *throttle.Links // paces downloads, and what other sites fetch; may be nil
	Log             *slog.Logger

	mu     sync.Mutex
	served api.ConsoleOptions
	stop   func() // nil while not serving
	status atomic.Pointer[api.ConsoleStatus]

	lastReadable atomic.Pointer[tls.Certificate] // not nil while serving

	pending  pendingLogins
	provider atomic.Pointer[discoveredProvider]
}

// Run serves the console whenever it is enabled, until ctx is done. If the address cannot be bound,
// Run raises an alarm and keeps retrying.
func (s *Server) Run(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, 5*time.Second) {
		s.mu.Lock()
		err := s.serveAsWanted()
		s.refreshStatus()
		if err != nil {
			s.Alarm(true, fmt.Sprint("the web console is not served: ", err))
		} else {
			err = s.checkServedCertificate()
			s.Alarm(err != nil, fmt.Sprint("the web console needs a new certificate: ", err))
		}
		s.mu.Unlock()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopServing()
}

// serveAsWanted must be called with s.mu held.
func (s *Server) serveAsWanted() error {
	options, isEnabled, err := s.wantedOptions()
	if err != nil || (s.stop != nil && isEnabled && options == s.served) {
		return err
	}

	if s.stop != nil && !isEnabled {
		s.EndAllSessions()
	}
	s.stopServing()
	if !isEnabled {
		return nil
	}
	return s.serve(options)
}

// checkServedCertificate must be called with s.mu held.
func (s *Server) checkServedCertificate() error {
	if s.stop == nil {
		return nil
	}

	pair, err := s.currentCertificate(s.served)
	if err != nil {
		return err
	}
	return checkChain(pair)
}

func (s *Server) agentClient() *api.Client { return api.NewClientWithDialer(s.Socket, s.DialSocket) }

func (s *Server) stopServing() {
	if s.stop != nil {
		s.stop()
		s.stop = nil
	}
}

func (s *Server) serve(options api.ConsoleOptions) error {
	if _, err := s.currentCertificate(options); err != nil {
		return err
	}
	listener, err := s.Listen(options.Listen)
	if err != nil {
		return err
	}
	s.served, s.stop = options, task.Start(context.Background(), func(ctx context.Context) {
		defer listener.Close()
		defer task.Start(ctx, func(ctx context.Context) {
			task.Every(ctx, ssoConfirmInterval, func() { s.confirmSSOSessions(ctx) })
		})()
		server := &http.Server{
			Handler: s.handler(), ReadHeaderTimeout: 10 * time.Second, IdleTimeout: time.Minute, MaxHeaderBytes: 32 << 10,
			BaseContext: func(net.Listener) context.Context { return ctx }, ErrorLog: slog.NewLogLogger(s.Log.Handler(), slog.LevelDebug),
			// Reload on every handshake, so that a renewed certificate needs no restart.
			TLSConfig: &tls.Config{GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
				pair, _ := s.currentCertificate(options) // Run raises the alarm
				return pair, nil
			}},
		}
		defer context.AfterFunc(ctx, func() { server.Close() })()
		if err := server.ServeTLS(s.limit(server, s.Links.PaceListener(listener)), "", ""); ctx.Err() == nil {
			s.Log.Error("the web console stopped unexpectedly", "error", err)
		}
	})
	return nil
}

// Enable starts serving the web console and returns a new login link. It implements api.AccessManager.
func (s *Server) Enable(_ context.Context, options api.ConsoleOptions) (link api.ConsoleLink, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer s.refreshStatus()
	previous, enabled, err := s.wantedOptions()
	own, ownErr := s.OwnOptions()
	if err != nil || ownErr != nil {
		return link, cmp.Or(err, ownErr)
	}
	options.Listen = cmp.Or(options.Listen, previous.Listen, defaultListen)
	namesCertificate := options.Certificate+options.Key != ""
	if namesCertificate && options.SelfSigned {
		return link, api.Errorf(api.Usage, "enable the console: a self-signed certificate needs no file; leave out --key")
	}
	if !namesCertificate && !options.SelfSigned {
		options.Certificate, options.Key = previous.Certificate, previous.Key
	}
	options.SelfSigned = false // the absence of files says that
	_, port, err := net.SplitHostPort(options.Listen)
	if err != nil || port == "" || port == "0" {
		return link, api.Errorf(api.Usage, "enable the console: listen %q: use ADDRESS:PORT, or :PORT", options.Listen)
	}
	certificate, err := s.certificate(options)
	if err != nil {
		return link, api.Errorf(api.Usage, "enable the console: %v", err)
	}
	if namesCertificate && time.Now().After(certificate.Leaf.NotAfter) {
		return link, api.Errorf(api.Usage, "enable the console: %v", checkValidity(certificate.Leaf)).WithHint("Renew it, or check this host's clock.")
	}
	if s.stop == nil || s.served != options {
		s.stopServing()
		if err = s.serve(options); err == nil {
			err = s.Options.Set(optionsKey, &options)
		}
		if err != nil {
			if s.stopServing(); enabled {
				_ = s.serve(previous) // go back to the previous settings; if that fails too, Run raises an alarm
			}
			return link, api.Errorf(api.Conflict, "enable the console: %v", err).WithHint("Choose another address with --listen.")
		}
		s.RecordEvent("console-changed", "the web console is served at "+options.Listen)
	} else if own == nil { // from now on it stays, whatever the other hosts do
		err = s.Options.Set(optionsKey, &options)
		if err != nil {
			return link, err
		}
	}
	return api.ConsoleLink{
		URL: s.url(certificate.Leaf) + "/#link=" + s.NewLoginLinkSecret(), Expires: api.Time{Time: time.Now().Add(LoginLinkLifetime)},
		Fingerprint: api.CertificateFingerprint(certificate.Leaf),
	}, nil
}

// Disable stops serving the web console and ends all sessions. It implements api.AccessManager.
func (s *Server) Disable(context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.Options.Set(disabledKey, &api.ConsoleOptions{}); err != nil {
		return err
	}
	if err := s.Options.Set(optionsKey, nil); err != nil {
		return err
	}
	s.stopServing()
	s.refreshStatus()
	s.EndAllSessions()
	s.RecordEvent("console-changed", "the web console is off")
	return nil
}

// Status describes the console, or returns nil if it is not served.
func (s *Server) Status() *api.ConsoleStatus { return s.status.Load() }

// refreshStatus must be called with s.mu held.
func (s *Server) refreshStatus() {
	var status *api.ConsoleStatus
	if s.stop != nil {
		certificate, _ := s.currentCertificate(s.served)
		status = &api.ConsoleStatus{
			URL: s.url(certificate.Leaf), CertificateExpires: api.Time{Time: certificate.Leaf.NotAfter}, KeyPin: api.KeyPin(certificate.Leaf),
		}
	}
	if !reflect.DeepEqual(s.status.Swap(status), status) && s.OnStatusChange != nil {
		s.OnStatusChange()
	}
}

func (s *Server) url(leaf *x509.Certificate) string {
	host, port, _ := net.SplitHostPort(s.served.Listen)
	if host == "" || net.ParseIP(host).IsUnspecified() {
		host = s.linkHost(leaf)
	}
	return "https://" + net.JoinHostPort(host, port)
}
