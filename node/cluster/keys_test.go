package cluster

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"testing"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/node/transport/lineage"
	"vmctl/store"
)

func succeed(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func serveKeys(t *testing.T, listener net.Listener, server transport.Server) {
	var running sync.WaitGroup
	server.Log = slog.New(slog.DiscardHandler)
	running.Go(func() { _ = server.Serve(t.Context(), listener) })
	t.Cleanup(running.Wait)
}

// startHost returns a host that answers joins and probes. It joins the pair of sponsor, or creates one if that is nil.
func startHost(t *testing.T, name string, sponsor *Members) *Members {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	succeed(t, err)
	m := NewMembers(openDB(t), transport.TCP{}, NewPresence(name), transport.Path{Addr: listener.Addr().String()})
	serveKeys(t, listener, transport.Server{Self: name, Authorizer: m.authorizer(), Gate: m.gate, Handlers: map[string]transport.ConnHandler{
		ConnPurposeRecordSync: func(context.Context, *wire.Conn, wire.Hello) {},
		transport.PurposeJoin: func(_ context.Context, conn *wire.Conn, _ wire.Hello) {
			var request transport.JoinRequest
			_ = transport.ServeCall(conn, &request, func() (any, error) { return m.AdmitJoiningNode(request, conn.RemoteAddr(), ha.ModeNone) })
		},
	}})
	if sponsor == nil {
		succeed(t, m.CreateCluster("shop"))
		return m
	}
	token, _, err := sponsor.NewJoinToken()
	succeed(t, err)
	admission, err := m.RequestAdmission(t.Context(), sponsor.addr, token, nil, transport.JoinEncryption{})
	succeed(t, err, m.Enter(admission, func(*store.Tx) error { return nil }), sponsor.ReplaceAuthority(), m.learn(sponsor.Keyring()))
	return m
}

func (m *Members) learn(other keyring.Keyring) error {
	return m.changeKeys(func(k *keyring.Keyring) error { *k = k.Merge(other); return nil })
}

func TestFormerHostHearsItsRefusalFromALaterOne(t *testing.T) {
	a := startHost(t, "a", nil)
	former := startHost(t, "b", a)
	laterA := startHost(t, "a", startHost(t, "b", a))
	if err := former.ProbeAt(t.Context(), "a", laterA.addr); former.gate.Standing() != lineage.Replaced {
		t.Errorf("the former host would keep running its guests: %v", err)
	}
}

func TestRevokedHostCannotMakeAMemberStandDown(t *testing.T) {
	a := startHost(t, "a", nil)
	accomplice := startHost(t, "b", startHost(t, "a", startHost(t, "b", a)))
	for _, step := range []func() error{func() error { return a.Revoke("b") }, a.ReplaceAuthority} {
		succeed(t, step())
		if err := a.ProbeAt(t.Context(), "b", accomplice.addr); !errors.Is(err, transport.ErrUntrusted) || !a.IsTrusted() {
			t.Fatalf("the member has believed a host that the revoked one has admitted: %v", err)
		}
	}
}

// After an upgrade, a node can lose power between sending its own pin and storing its peer's.
func TestNodeWithoutPinsFollowsARotation(t *testing.T) {
	a := startHost(t, "a", nil)
	b := startHost(t, "b", a)
	succeed(t, b.changeKeys(func(k *keyring.Keyring) error { *k = keyring.Keyring{}; return nil }), a.RequestRotation(), a.ReplaceAuthority())
	succeed(t, b.Probe(t.Context(), "a"), a.Probe(t.Context(), "b"))
}

func TestKeyOfAnInterruptedJoinNeverPrevails(t *testing.T) {
	a := startHost(t, "a", nil)
	b := startHost(t, "b", a)
	abandoned := a.Keyring().Pins["b"]
	abandoned.Key, abandoned.Version = "\xff", 5
	succeed(t, a.learn(b.Keyring()), a.learn(keyring.Keyring{Pins: keyring.Pins{"b": abandoned}}), b.Probe(t.Context(), "a"))
}

func TestChangesOfTheKeysEndJoinTokens(t *testing.T) {
	a := startHost(t, "a", nil)
	startHost(t, "b", a)
	for name, change := range map[string]func() error{"rotation": a.RequestRotation, "revocation": func() error { return a.Revoke("b") }} {
		text, _, err := a.NewJoinToken()
		token, failure := transport.ParseOneTimeToken(text, transport.JoinToken)
		succeed(t, err, failure, change())
		if _, err := a.checkToken(transport.JoinRequest{Secret: token.Secret}); err == nil {
			t.Errorf("a token has outlasted a %s", name)
		}
	}
}

func TestWitnessWithPlantedKeysGivesNoReceipt(t *testing.T) {
	for name, plant := range map[string]func(*transport.Trust){
		"key": func(stored *transport.Trust) {
			stored.Pins["b"] = keyring.Pin{Installation: 1, Rotation: 99, Key: "the thief's"}
		},
		"CA": func(stored *transport.Trust) { stored.CACert = []byte("the thief's") },
	} {
		a := startHost(t, "a", nil)
		startHost(t, "b", a)
		cert, key, err := transport.NewWitnessKeyPair("w")
		succeed(t, err)
		pair, err := transport.ParseWitnessKeyPair(cert, key)
		listener, failure := net.Listen("tcp", "127.0.0.1:0")
		succeed(t, err, failure)
		serveKeys(t, listener, transport.Server{
			Authorizer: transport.WitnessAuthorizer{KeyPair: pair, LookupTrust: func(string) (transport.Trust, error) { return a.Identity().Trust(), nil }},
			Handlers: map[string]transport.ConnHandler{transport.PurposePins: func(_ context.Context, conn *wire.Conn, _ wire.Hello) {
				var sent transport.Trust
				_ = transport.ServeCall(conn, &sent, func() (any, error) { plant(&sent); return sent, nil })
			}},
		})
		succeed(t, a.SetWitness(Witness{ID: "w", Addr: listener.Addr().String(), Fingerprint: transport.CertFingerprint(cert)}))
		if err := a.SendPins(t.Context(), "w"); !errors.Is(err, ErrOtherPins) {
			t.Errorf("a planted %s goes unnoticed: %v", name, err)
		}
	}
}
