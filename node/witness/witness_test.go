package witness

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/transport"
)

// witnessDirEnv, if set, makes the test binary run a witness with that state directory.
const witnessDirEnv = "VMCTL_TEST_WITNESS"

func TestMain(m *testing.M) {
	if dir := os.Getenv(witnessDirEnv); dir != "" {
		ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
		defer stop()
		err := Run(ctx, config(dir), func(addr string) { fmt.Println(addr) })
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	os.Exit(m.Run())
}

// startProcess runs a witness in a child process. binary is a test binary of this package.
func startProcess(t *testing.T, binary, dir string) (cmd *exec.Cmd, addr string) {
	t.Helper()
	cmd = exec.Command(binary)
	cmd.Env = append(os.Environ(), witnessDirEnv+"="+dir)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { kill(cmd) })
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	return cmd, strings.TrimSpace(line)
}

// kill kills a child process abruptly, as a power failure would. It may be called more than once.
func kill(cmd *exec.Cmd) {
	_ = cmd.Process.Kill()
	_ = cmd.Wait()
}

func config(dir string) Config {
	return Config{Name: "w", StateDir: dir, Listen: "127.0.0.1:0", Log: slog.New(slog.DiscardHandler)}
}

// start runs a witness in this process. stop waits for the witness to exit.
func start(t *testing.T, dir string) (addr string, stop func()) {
	t.Helper()
	return startWith(t, config(dir))
}

func startWith(t *testing.T, config Config) (addr string, stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ready, done := make(chan string, 1), make(chan error, 1)
	go func() { done <- Run(ctx, config, func(addr string) { ready <- addr }) }()
	ended := false
	stop = func() {
		cancel()
		if ended {
			return
		}
		ended = true
		if err := <-done; err != nil {
			t.Errorf("the witness exited with an error: %v", err)
		}
	}
	t.Cleanup(stop)
	select {
	case addr = <-ready:
	case err := <-done:
		ended = true
		t.Fatalf("the witness did not start: %v", err)
	}
	return addr, stop
}

func readToken(t *testing.T, dir string) transport.OneTimeToken {
	t.Helper()
	text, err := ReadEnrolToken(dir)
	if err != nil {
		t.Fatal(err)
	}
	token, err := transport.ParseOneTimeToken(text, transport.WitnessToken)
	if err != nil {
		t.Fatal(err)
	}
	return token
}

// newCluster returns the identity of the first node of a new cluster.
func newCluster(t *testing.T, name, node string) *transport.TLSIdentity {
	t.Helper()
	id, err := transport.NewClusterIdentity(uuid.NewString(), name, node)
	if err != nil {
		t.Fatal(err)
	}
	return id
}

// joinNode joins another node to the cluster and returns its identity.
func joinNode(t *testing.T, id *transport.TLSIdentity, node string) *transport.TLSIdentity {
	t.Helper()
	token := transport.OneTimeToken{Kind: transport.JoinToken, Secret: make([]byte, 20), Fingerprint: transport.CertFingerprint(id.CACert)}
	authorizer := transport.NodeAuthorizer{Identity: func() *transport.TLSIdentity { return id }, CheckMember: func(string) error { return nil }}
	server := &transport.Server{Self: id.Node, Authorizer: authorizer, Log: slog.New(slog.DiscardHandler), Handlers: map[string]transport.ConnHandler{
		transport.PurposeJoin: func(_ context.Context, conn *wire.Conn, _ wire.Hello) {
			var request transport.JoinRequest
			_ = transport.ServeCall(conn, &request, func() (any, error) { return id.IssueJoinReply(request, nil) })
		},
	}}
	ctx, cancel := context.WithCancel(t.Context())
	listener := listen(t)
	done := make(chan error, 1)
	go func() { done <- server.Serve(ctx, listener) }()
	defer func() { cancel(); <-done }()
	other, _, err := transport.JoinCluster(ctx, transport.TCP{}, listener.Addr().String(), token, transport.JoinRequest{Node: node})
	if err != nil {
		t.Fatal(err)
	}
	return other
}

func TestEnrolOnce(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	shop, bank := newCluster(t, "shop", "a"), newCluster(t, "bank", "a")
	token := readToken(t, dir)
	wrong := token
	wrong.Secret = make([]byte, 20)
	if code := refusalCode(enrol(shop, addr, wrong)); code != api.Unsafe {
		t.Errorf("a wrong token: %q", code)
	}
	if reply, err := shop.EnrolWithWitness(t.Context(), transport.TCP{}, addr, token); err != nil || reply.Witness != "w" {
		t.Fatal(reply, err)
	}
	if code := refusalCode(enrol(bank, addr, token)); code != api.Unsafe {
		t.Errorf("a used token: %q", code)
	}
	if now := readToken(t, dir); string(now.Secret) == string(token.Secret) {
		t.Error("the token was not rotated")
	}
	if err := enrol(bank, addr, readToken(t, dir)); err != nil {
		t.Errorf("a second cluster: %v", err)
	}
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Errorf("a cluster that enrols again: %v", err)
	}
	elsewhere := token
	elsewhere.Fingerprint = transport.CertFingerprint(shop.Cert)
	if err := enrol(shop, addr, elsewhere); !errors.Is(err, transport.ErrUntrusted) {
		t.Errorf("a token of another witness: %v", err)
	}
}

func enrol(id *transport.TLSIdentity, addr string, token transport.OneTimeToken) error {
	_, err := id.EnrolWithWitness(context.Background(), transport.TCP{}, addr, token)
	return err
}

func refusalCode(err error) api.Code {
	var refused *wire.RefusedError
	if !errors.As(err, &refused) {
		return ""
	}
	return api.Code(refused.Code)
}

// TestEnrolCannotAffectOtherClusters checks that a valid token gives no access to another cluster's
// state.
func TestEnrolCannotAffectOtherClusters(t *testing.T) {
	dir := t.TempDir()
	addr, stop := start(t, dir)
	shop := newCluster(t, "shop", "a")
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	for name, change := range map[string]func(*transport.Credentials){
		"the id of another cluster":    func(s *transport.Credentials) { s.Cluster = shop.Cluster },
		"an id inside another's keys":  func(s *transport.Credentials) { s.Cluster = shop.Cluster + "/x" },
		"an id in another form":        func(s *transport.Credentials) { s.Cluster = strings.ToUpper(s.Cluster) },
		"no id":                        func(s *transport.Credentials) { s.Cluster = "" },
		"no certificate":               func(s *transport.Credentials) { s.CACert = nil },
		"a damaged certificate":        func(s *transport.Credentials) { s.CACert = s.CACert[1:] },
		"no name":                      func(s *transport.Credentials) { s.ClusterName = "" },
		"a name that moves the cursor": func(s *transport.Credentials) { s.ClusterName = "\x1b[2J" },
	} {
		stranger := *newCluster(t, "evil", "a")
		change(&stranger.Credentials)
		token := readToken(t, dir)
		if code := refusalCode(enrol(&stranger, addr, token)); code != api.Unsafe && code != api.Usage {
			t.Errorf("%s: %q", name, code)
		}
		if now := readToken(t, dir); string(now.Secret) != string(token.Secret) {
			t.Errorf("%s consumed the token", name)
		}
	}
	stop()
	addr, _ = start(t, dir)
	c := dial(t, shop, addr, dir)
	c.heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a"})
}

func TestStateDirectory(t *testing.T) {
	dir := t.TempDir()
	_, stop := start(t, dir)
	first := readToken(t, dir)
	err := Run(t.Context(), config(dir), func(string) { t.Error("two witnesses on one state directory") })
	if api.AsError(err).Code != api.Conflict {
		t.Errorf("a second witness: %v", err)
	}
	stop()
	_, stop = start(t, dir)
	again := readToken(t, dir)
	if transport.WitnessID(again.Fingerprint) != transport.WitnessID(first.Fingerprint) || string(again.Secret) != string(first.Secret) {
		t.Error("a restart changed the witness's id or its token")
	}
	stop()
	for _, damaged := range []string{"", "vmctl-", "nonsense\n"} {
		if err := os.WriteFile(filepath.Join(dir, tokenFile), []byte(damaged), 0o600); err != nil {
			t.Fatal(err)
		}
		_, stop = start(t, dir)
		if again := readToken(t, dir); transport.WitnessID(again.Fingerprint) != transport.WitnessID(first.Fingerprint) {
			t.Errorf("token file %q: the witness id changed", damaged)
		}
		stop()
	}
	other := t.TempDir()
	_, _ = start(t, other)
	if id := transport.WitnessID(readToken(t, other).Fingerprint); id == transport.WitnessID(first.Fingerprint) {
		t.Error("a new state directory has the old id")
	}
	info, err := os.Stat(filepath.Join(other, tokenFile))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the token can be read by others: %v, %v", info.Mode(), err)
	}
}

func TestBadConfig(t *testing.T) {
	busy := listen(t)
	defer busy.Close()
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for name, test := range map[string]struct {
		change func(*Config)
		code   api.Code
	}{
		"no address":        {func(c *Config) { c.Listen = "nonsense" }, api.Usage},
		"no port":           {func(c *Config) { c.Listen = "127.0.0.1:" }, api.Usage},
		"another's address": {func(c *Config) { c.Listen = "192.0.2.1:7441" }, api.Usage},
		"a busy address":    {func(c *Config) { c.Listen = busy.Addr().String() }, api.Conflict},
		"no name":           {func(c *Config) { c.Name = "" }, api.Usage},
		"no directory":      {func(c *Config) { c.StateDir = "" }, api.Usage},
		"a file":            {func(c *Config) { c.StateDir = file }, api.Failed},
		"inside a file":     {func(c *Config) { c.StateDir = file + "/x" }, api.Failed},
	} {
		c := config(t.TempDir())
		test.change(&c)
		err := Run(t.Context(), c, func(string) { t.Errorf("%s: the witness started", name) })
		if err == nil || api.AsError(err).Code != test.code {
			t.Errorf("%s: %v", name, err)
		}
	}
}
