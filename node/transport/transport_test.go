package transport

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"vmctl/ha/wire"
)

// testNode is a node under test that listens on loopback.
type testNode struct {
	id   *TLSIdentity
	addr string
}

const purposeEcho = "echo"

func echo(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	var text string
	_ = ServeCall(conn, &text, func() (any, error) { return hello.Node + ":" + text, nil })
}

func serve(t *testing.T, server *Server) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server.Log = slog.New(slog.DiscardHandler)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- server.Serve(ctx, listener) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return listener.Addr().String()
}

func startNode(t *testing.T, id *TLSIdentity, members ...string) *testNode {
	authorizer := NodeAuthorizer{
		Identity: func() *TLSIdentity { return id },
		CheckMember: func(node string) error {
			for _, m := range members {
				if m == node {
					return nil
				}
			}
			return errors.New(node + " has left the cluster")
		},
	}
	handlers := map[string]ConnHandler{
		purposeEcho: echo,
		PurposeJoin: func(_ context.Context, conn *wire.Conn, _ wire.Hello) {
			var request JoinRequest
			_ = ServeCall(conn, &request, func() (any, error) {
				if string(request.Secret) != "0123456789abcdef" {
					return nil, &wire.RefusedError{Code: "conflict", Message: "token already used"}
				}
				return id.IssueJoinReply(request, []byte("extra"))
			})
		},
	}
	return &testNode{id: id, addr: serve(t, &Server{Self: "server", Authorizer: authorizer, Handlers: handlers})}
}

func newTestIdentity(t *testing.T, node string) *TLSIdentity {
	t.Helper()
	id, err := NewClusterIdentity("cluster-of-"+node, "shop", node)
	if err != nil {
		t.Fatal(err)
	}
	return id
}

func joinToken(id *TLSIdentity) OneTimeToken {
	return OneTimeToken{Kind: JoinToken, Secret: []byte("0123456789abcdef"), Fingerprint: CertFingerprint(id.CACert)}
}

func TestJoinThenDial(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	id, extra, err := JoinCluster(t.Context(), TCP{}, a.addr, joinToken(a.id), JoinRequest{Node: "b", Addr: "10.0.0.2:7440"})
	if err != nil || string(extra) != "extra" || id.Node != "b" || id.Cluster != a.id.Cluster {
		t.Fatal(id, extra, err)
	}
	reopened, err := ParseTLSIdentity(id.Credentials)
	if err != nil {
		t.Fatal(err)
	}
	conn, err := reopened.Dial(t.Context(), DialTarget{Name: "a", Addr: a.addr}, purposeEcho, "", wire.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	var reply string
	if err := Call(conn, "hi", &reply); err != nil || reply != "b:hi" {
		t.Fatal(reply, err)
	}
}

func TestJoinRefused(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"))
	used := joinToken(a.id)
	used.Secret = []byte("ffffffffffffffff")
	_, _, err := JoinCluster(t.Context(), TCP{}, a.addr, used, JoinRequest{Node: "b"})
	var refused *wire.RefusedError
	if !errors.As(err, &refused) || refused.Code != "conflict" {
		t.Fatalf("a used token: %v", err)
	}
	other := joinToken(newTestIdentity(t, "x"))
	if _, _, err := JoinCluster(t.Context(), TCP{}, a.addr, other, JoinRequest{Node: "b"}); !errors.Is(err, ErrUntrusted) {
		t.Fatalf("another cluster's token: got %v, want ErrUntrusted", err)
	}
}

func TestUntrustedNodesAreRefused(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	b, _, err := JoinCluster(t.Context(), TCP{}, a.addr, joinToken(a.id), JoinRequest{Node: "b"})
	if err != nil {
		t.Fatal(err)
	}
	gone, _, err := JoinCluster(t.Context(), TCP{}, a.addr, joinToken(a.id), JoinRequest{Node: "gone"})
	if err != nil {
		t.Fatal(err)
	}
	x := newTestIdentity(t, "b") // same node name, different cluster
	forged := *x
	forged.Cluster = a.id.Cluster
	borrowed := *b
	borrowed.Node = "a"
	tests := []struct {
		name string
		id   *TLSIdentity
		to   DialTarget
		want string
	}{
		{"another cluster", x, DialTarget{Addr: a.addr, Fingerprint: CertFingerprint(a.id.Cert)}, "another cluster"},
		{"another cluster that claims to be ours", &forged, DialTarget{Addr: a.addr, Fingerprint: CertFingerprint(a.id.Cert)}, "not signed by this cluster"},
		{"another cluster's view of the server", x, DialTarget{Name: "a", Addr: a.addr}, "not signed by this cluster"},
		{"name of another node", &borrowed, DialTarget{Name: "a", Addr: a.addr}, "not \"a\""},
		{"member that left", gone, DialTarget{Name: "a", Addr: a.addr}, "has left"},
		{"server is another node than meant", b, DialTarget{Name: "c", Addr: a.addr}, "not \"c\""},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			conn, err := test.id.Dial(t.Context(), test.to, purposeEcho, "", wire.Options{})
			if err == nil {
				conn.Close()
				t.Fatal("the untrusted node was accepted")
			}
			if !strings.Contains(err.Error(), test.want) {
				t.Fatalf("got %v, want %q", err, test.want)
			}
		})
	}
}

// TestEmptyNodeNameIsRefused checks that an empty name does not disable the check of the
// certificate's name, on either end of a connection.
func TestEmptyNodeNameIsRefused(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "a", "")
	if _, err := a.id.Dial(t.Context(), DialTarget{Addr: a.addr}, purposeEcho, "", wire.Options{}); !errors.Is(err, ErrUntrusted) {
		t.Errorf("dial without a name or a fingerprint: %v", err)
	}
	authorizers := map[string]ConnAuthorizer{
		"node":    NodeAuthorizer{Identity: func() *TLSIdentity { return a.id }, CheckMember: func(string) error { return nil }},
		"witness": WitnessAuthorizer{LookupTrust: func(string) (Trust, error) { return a.id.Trust(), nil }},
	}
	for _, issuedTo := range []string{"a", ""} {
		id, err := a.id.issueIdentity(holder{name: issuedTo}, a.id.Key)
		if err != nil {
			t.Fatal(err)
		}
		cert, err := x509.ParseCertificate(id.Cert)
		if err != nil {
			t.Fatal(err)
		}
		for name, authorizer := range authorizers {
			err := authorizer.Authorize(wire.Hello{Cluster: id.Cluster, Purpose: purposeEcho}, []*x509.Certificate{cert})
			if !errors.Is(err, ErrUntrusted) {
				t.Errorf("%s authorizer, hello without a name, certificate of %q: %v", name, issuedTo, err)
			}
		}
	}
}

func TestNoCertificateNoService(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	raw, err := dialTLS(t.Context(), TCP{}, a.addr, clientConfig(nil, verifyPinned(CertFingerprint(a.id.Cert))), dialTimeout)
	if err != nil {
		t.Fatal(err)
	}
	hello := wire.Hello{Cluster: a.id.Cluster, Node: "b", Purpose: purposeEcho}
	if _, _, err := exchangeHellos(raw, hello, wire.Options{}, dialTimeout); !errors.Is(err, wire.ErrRefused) {
		t.Fatal(err)
	}
}

func TestWitness(t *testing.T) {
	certDER, keyDER, err := NewWitnessKeyPair("w")
	if err != nil {
		t.Fatal(err)
	}
	pair, err := ParseWitnessKeyPair(certDER, keyDER)
	if err != nil {
		t.Fatal(err)
	}
	enrolled := map[string][]byte{}
	authorizer := WitnessAuthorizer{KeyPair: pair, LookupTrust: func(cluster string) (Trust, error) {
		if der := enrolled[cluster]; der != nil {
			return Trust{CACert: der}, nil
		}
		return Trust{}, errors.New("cluster is not enrolled here")
	}}
	addr := serve(t, &Server{Self: "w", Authorizer: authorizer, Handlers: map[string]ConnHandler{
		purposeEcho: echo,
		PurposeEnrol: func(_ context.Context, conn *wire.Conn, _ wire.Hello) {
			var request WitnessEnrolRequest
			_ = ServeCall(conn, &request, func() (any, error) {
				enrolled[request.Cluster] = request.CACert
				return WitnessEnrolReply{Witness: "w"}, nil
			})
		},
	}})
	id, token := newTestIdentity(t, "a"), OneTimeToken{Kind: WitnessToken, Secret: []byte("0123456789abcdef"), Fingerprint: CertFingerprint(certDER)}
	to := DialTarget{Addr: addr, Fingerprint: token.Fingerprint}
	if _, err := id.Dial(t.Context(), to, purposeEcho, "", wire.Options{}); !errors.Is(err, wire.ErrRefused) {
		t.Fatalf("dial before enrolment: got %v, want ErrRefused", err)
	}
	if reply, err := id.EnrolWithWitness(t.Context(), TCP{}, addr, token); err != nil || reply.Witness != "w" {
		t.Fatal(reply, err)
	}
	conn, err := id.Dial(t.Context(), to, purposeEcho, "", wire.Options{})
	if err != nil {
		t.Fatal(err)
	}
	conn.Close()
	to.Fingerprint = CertFingerprint(id.Cert)
	if _, err := id.Dial(t.Context(), to, purposeEcho, "", wire.Options{}); !errors.Is(err, ErrUntrusted) {
		t.Fatalf("another witness at the address: %v", err)
	}
}

func TestUnreachable(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	addr := listener.Addr().String()
	listener.Close()
	_, err = newTestIdentity(t, "a").Dial(t.Context(), DialTarget{Name: "b", Addr: addr}, purposeEcho, "", wire.Options{})
	if !errors.Is(err, ErrUnreachable) {
		t.Fatal(err)
	}
}

// TestHandshakeTimeout checks the error for a host that accepts connections but never completes the
// handshake, as on a network that drops large packets.
func TestHandshakeTimeout(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	_, err = newTestIdentity(t, "a").Dial(t.Context(), DialTarget{Name: "b", Addr: listener.Addr().String()}, purposeEcho, "", wire.Options{})
	if !errors.Is(err, ErrUnreachable) || !errors.Is(err, ErrHandshakeTimeout) || !strings.Contains(err.Error(), "MTU") {
		t.Errorf("got %v, want a handshake timeout that mentions the MTU", err)
	}
}

func TestServerWithoutCluster(t *testing.T) {
	authorizer := NodeAuthorizer{Identity: func() *TLSIdentity { return nil }}
	addr := serve(t, &Server{Self: "a", Authorizer: authorizer})
	conn, err := tls.Dial("tcp", addr, &tls.Config{InsecureSkipVerify: true})
	if err == nil {
		conn.Close()
		t.Fatal("a node without a cluster completed the handshake")
	}
}

func TestServeEndsWithOpenConnections(t *testing.T) {
	id := newTestIdentity(t, "a")
	authorizer := NodeAuthorizer{Identity: func() *TLSIdentity { return id }, CheckMember: func(string) error { return nil }}
	blocked := make(chan struct{})
	server := &Server{Self: "a", Authorizer: authorizer, Log: slog.New(slog.DiscardHandler), Handlers: map[string]ConnHandler{
		"wait": func(_ context.Context, conn *wire.Conn, _ wire.Hello) { close(blocked); _, _, _ = conn.Receive() },
	}}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- server.Serve(ctx, listener) }()
	conn, err := id.Dial(ctx, DialTarget{Name: "a", Addr: listener.Addr().String()}, "wait", "", wire.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	<-blocked
	cancel()
	select {
	case err := <-done:
		if err != nil {
			t.Fatal(err)
		}
	case <-time.After(10 * time.Second):
		t.Fatal("Serve did not return after its context was canceled")
	}
}

func TestTokens(t *testing.T) {
	token, err := NewOneTimeToken(JoinToken, []byte("certificate"))
	if err != nil {
		t.Fatal(err)
	}
	got, err := ParseOneTimeToken(" "+token.String()+"\n", JoinToken)
	if err != nil || got.SecretHash() != token.SecretHash() {
		t.Fatal(got, err)
	}
	for _, text := range []string{"", "hello", token.String()[:20], tokenPrefix + "!!!", token.String() + "%"} {
		if _, err := ParseOneTimeToken(text, JoinToken); !errors.Is(err, ErrToken) {
			t.Errorf("%q: %v", text, err)
		}
	}
	const advice = "needed is a witness token, which `vmctl witness token` prints"
	if _, err := ParseOneTimeToken(token.String(), WitnessToken); !errors.Is(err, ErrToken) || !strings.Contains(err.Error(), advice) {
		t.Fatal(err)
	}
}

func FuzzParseToken(f *testing.F) {
	token, _ := NewOneTimeToken(JoinToken, []byte("x"))
	f.Add(token.String())
	f.Add(tokenPrefix)
	f.Fuzz(func(t *testing.T, text string) {
		if token, err := ParseOneTimeToken(text, JoinToken); err == nil && len(token.Fingerprint) != 32 {
			t.Fatal("a token without a valid fingerprint was accepted")
		}
	})
}

// TestIdleConnectionsFromOneAddress checks that idle unauthenticated connections from one address
// do not lock out another address.
func TestIdleConnectionsFromOneAddress(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	b, _, err := JoinCluster(t.Context(), TCP{}, a.addr, joinToken(a.id), JoinRequest{Node: "b"})
	if err != nil {
		t.Fatal(err)
	}
	stranger := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 9)}}
	for range 2 * maxHandshakes {
		conn, err := stranger.DialContext(t.Context(), "tcp", a.addr)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
	}
	conn, err := b.Dial(t.Context(), DialTarget{Name: "a", Addr: a.addr}, purposeEcho, "", wire.Options{})
	if err != nil {
		t.Fatal("idle unauthenticated connections block the peer:", err)
	}
	conn.Close()
}

// startSlowProxy starts a proxy to addr that delays all data by delay, and returns the proxy's
// address.
func startSlowProxy(t *testing.T, addr string, delay time.Duration) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	pass := func(to, from net.Conn) {
		defer to.Close()
		for buffer := make([]byte, 64<<10); ; {
			n, err := from.Read(buffer)
			time.Sleep(delay)
			if n > 0 {
				_, _ = to.Write(buffer[:n])
			}
			if err != nil {
				return
			}
		}
	}
	go func() {
		for {
			in, err := listener.Accept()
			if err != nil {
				return
			}
			out, err := net.Dial("tcp", addr)
			if err != nil {
				in.Close()
				return
			}
			go pass(out, in)
			go pass(in, out)
		}
	}()
	return listener.Addr().String()
}

// TestJoinOverSlowLink checks that a join succeeds over a link that is too slow for ordinary
// connections between nodes. Those have a short timeout, because they must be up before a lease
// expires.
func TestJoinOverSlowLink(t *testing.T) {
	t.Parallel()
	a := startNode(t, newTestIdentity(t, "a"), "b")
	addr := startSlowProxy(t, a.addr, dialTimeout/2+dialTimeout/10)
	id, _, err := JoinCluster(t.Context(), TCP{}, addr, joinToken(a.id), JoinRequest{Node: "b", Addr: "10.0.0.2:7440"})
	if err != nil {
		t.Fatal(err)
	}
	conn, err := id.Dial(t.Context(), DialTarget{Name: "a", Addr: addr}, purposeEcho, "", wire.Options{})
	if !errors.Is(err, ErrUnreachable) {
		t.Errorf("a latency-critical link did not time out: got %v, want ErrUnreachable", err)
	}
	if err == nil {
		_ = conn.Close()
	}
}

// TestIdleConnectionsDoNotKeepThePeerOut checks that the peer can connect despite idle connections
// from many addresses or from its own.
func TestIdleConnectionsDoNotKeepThePeerOut(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	b, _, err := JoinCluster(t.Context(), TCP{}, a.addr, joinToken(a.id), JoinRequest{Node: "b"})
	if err != nil {
		t.Fatal(err)
	}
	for _, addresses := range []int{1, 40} {
		for i := range 2 * maxHandshakes {
			stranger := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(1+i%addresses))}}
			conn, err := stranger.DialContext(t.Context(), "tcp", a.addr)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
		}
		conn, err := b.Dial(t.Context(), DialTarget{Name: "a", Addr: a.addr}, purposeEcho, "", wire.Options{})
		if err != nil {
			t.Fatalf("idle connections from %d addresses block the peer: %v", addresses, err)
		}
		conn.Close()
	}
}

// TestLargeJoinRequestIsNotRead checks that an oversized join request is dropped unread. The
// handler would otherwise quote its contents in the rejection and in an event.
func TestLargeJoinRequestIsNotRead(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	_, _, err := JoinCluster(t.Context(), TCP{}, a.addr, joinToken(a.id), JoinRequest{Node: "b", Addr: strings.Repeat("x", 1<<20)})
	if err == nil || errors.Is(err, wire.ErrRefused) {
		t.Errorf("got %.100v, want a closed connection", err)
	}
}

// clusterCertificates is a server that was a node of several clusters, and admits nobody.
type clusterCertificates map[string]FormerIdentity

func (c clusterCertificates) Certificate(cluster string) (*tls.Certificate, error) {
	return c[cluster].Certificate()
}

func (clusterCertificates) Authorize(wire.Hello, []*x509.Certificate) error {
	return &wire.RefusedError{Code: CodeReplaced, Bars: map[string]uint64{"c": 2}}
}

func TestServerShowsTheCertificateOfTheCallersCluster(t *testing.T) {
	former := clusterCertificates{}
	handlers := map[string]ConnHandler{purposeEcho: func(context.Context, *wire.Conn, wire.Hello) {}}
	var callers []*TLSIdentity
	for _, cluster := range []string{"first", "second"} {
		id, err := NewClusterIdentity(cluster, cluster, "a")
		if err != nil {
			t.Fatal(err)
		}
		former[cluster] = id.Former()
		callers = append(callers, id)
	}
	addr := serve(t, &Server{Self: "a", Authorizer: former, Handlers: handlers})

	for _, id := range callers {
		_, err := id.Dial(t.Context(), DialTarget{Name: "a", Addr: addr}, purposeEcho, "", wire.Options{})
		refusal, isRefusal := errors.AsType[*wire.RefusedError](err)
		if !isRefusal || refusal.Bars["c"] != 2 {
			t.Errorf("a node of %s gets %v", id.Cluster, err)
		}
	}
}
