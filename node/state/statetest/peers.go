package statetest

import (
	"context"
	"errors"
	"net"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/cluster"
	"vmctl/vm/specs"
)

// FakePeers is node a's view of a pair with node b, which answers no request. Its methods stand in for those of
// cluster.Peers. Set its fields only while no other goroutine uses it.
type FakePeers struct {
	Seats      bool             // the result of UsesSeats
	Reachable  bool             // the result of IsReachable
	SeenAt     time.Time        // the result of LastSeen
	Advertised cluster.NodeInfo // the result of Info
	Refusal    error            // the result of CheckAcceptsGuests
}

var errNoAnswer = errors.New("nobody answers")

func (p *FakePeers) UsesSeats() bool                        { return p.Seats }
func (p *FakePeers) PartnerOf(string) string                { return "b" }
func (p *FakePeers) IsReachable(string) bool                { return p.Reachable }
func (p *FakePeers) LastSeen(string) time.Time              { return p.SeenAt }
func (p *FakePeers) UnreachableSince(string) time.Time      { return time.Time{} }
func (p *FakePeers) Info(string) cluster.NodeInfo           { return p.Advertised }
func (p *FakePeers) Names() []string                        { return []string{"b"} }
func (p *FakePeers) Offer() specs.Offer                     { return specs.Offer{} }
func (p *FakePeers) CheckAcceptsGuests(string) error        { return p.Refusal }
func (p *FakePeers) HasBetterPath(string, net.Addr) bool    { return false }
func (p *FakePeers) SyncWith(context.Context, string) error { return errNoAnswer }
func (p *FakePeers) TriggerSync()                           {}
func (p *FakePeers) TriggerSyncWith(string)                 {}

func (p *FakePeers) Dial(context.Context, string, string, string, wire.Options) (*wire.Conn, error) {
	return nil, errNoAnswer
}

func (p *FakePeers) DialBulk(context.Context, string, string, string, wire.Options) (*wire.Conn, error) {
	return nil, errNoAnswer
}
