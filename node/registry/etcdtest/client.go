package etcdtest

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"vmctl/vm/wait"
)

// client implements registry.Client.
type client struct {
	clientv3.KV
	agent     *Agent
	endpoints []string
}

func (c *client) Endpoints() []string {
	c.agent.Site.mu.Lock()
	defer c.agent.Site.mu.Unlock()
	return c.endpoints
}

func (c *client) SetEndpoints(endpoints ...string) {
	c.agent.Site.mu.Lock()
	defer c.agent.Site.mu.Unlock()
	c.endpoints = endpoints
}

func (c *client) Close() error { return nil }

const retryInterval = 100 * time.Millisecond

var errNoAnswer = errors.New("no member answers")

// ask calls serve once one of the endpoints has a member that the client reaches, and that isReady accepts.
func (c *client) ask(ctx context.Context, endpoints func() []string, isReady func(*cluster, *member) bool, serve func(*cluster, *member) error) error {
	for {
		err := c.askOnce(endpoints(), isReady, serve)
		if !errors.Is(err, errNoAnswer) {
			return err
		}
		if !wait.Sleep(ctx, retryInterval) {
			return ctx.Err()
		}
	}
}

func (c *client) askOnce(endpoints []string, isReady func(*cluster, *member) bool, serve func(*cluster, *member) error) error {
	s := c.agent.Site
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.agent.IsDead() {
		return errNoAnswer
	}

	for _, etcd := range s.clusters {
		m := etcd.find(func(m *member) bool {
			return m.isRunning() && slices.Contains(endpoints, m.process.clientURL) && s.IsConnected(c.agent.Host, m.host()) && isReady(etcd, m)
		})
		if m != nil {
			return serve(etcd, m)
		}
	}
	return errNoAnswer
}

// read serves a request that needs a quorum.
func (c *client) read(ctx context.Context, serve func(*cluster) error) error {
	return c.ask(ctx, c.Endpoints, c.agent.Site.hasQuorum, func(etcd *cluster, _ *member) error { return serve(etcd) })
}

func (c *client) write(ctx context.Context, serve func(*cluster) error) error {
	return c.agent.InterceptWrite(func() error { return c.read(ctx, serve) })
}

func (c *client) Status(ctx context.Context, endpoint string) (*clientv3.StatusResponse, error) {
	response := &clientv3.StatusResponse{}
	endpoints := func() []string { return []string{endpoint} }
	err := c.ask(ctx, endpoints, func(*cluster, *member) bool { return true }, func(etcd *cluster, m *member) error {
		response.Header = &pb.ResponseHeader{MemberId: m.id}
		leader := c.agent.Site.leaderOf(etcd)
		if leader != nil {
			response.Leader = leader.id
		}
		return nil
	})
	return response, err
}

func (c *client) MemberList(ctx context.Context, _ ...clientv3.OpOption) (*clientv3.MemberListResponse, error) {
	response := &clientv3.MemberListResponse{}
	err := c.read(ctx, func(etcd *cluster) error {
		for _, m := range etcd.members {
			response.Members = append(response.Members, &pb.Member{ID: m.id, PeerURLs: []string{m.peerURL}, IsLearner: m.isLearner})
		}
		return nil
	})
	return response, err
}

func (c *client) MemberAddAsLearner(ctx context.Context, peerURLs []string) (*clientv3.MemberAddResponse, error) {
	return &clientv3.MemberAddResponse{}, c.write(ctx, func(etcd *cluster) error {
		if etcd.find(func(m *member) bool { return m.peerURL == peerURLs[0] }) != nil {
			return rpctypes.ErrPeerURLExist
		}
		etcd.add(peerURLs[0], true)
		return nil
	})
}

func (c *client) changeMember(ctx context.Context, id uint64, change func(*cluster, *member) error) error {
	return c.write(ctx, func(etcd *cluster) error {
		m := etcd.find(func(m *member) bool { return m.id == id })
		if m == nil {
			return rpctypes.ErrMemberNotFound
		}
		return change(etcd, m)
	})
}

func (c *client) MemberPromote(ctx context.Context, id uint64) (*clientv3.MemberPromoteResponse, error) {
	return &clientv3.MemberPromoteResponse{}, c.changeMember(ctx, id, func(_ *cluster, m *member) error {
		if !m.isRunning() {
			return rpctypes.ErrMemberLearnerNotReady
		}
		m.isLearner = false
		return nil
	})
}

func (c *client) MemberRemove(ctx context.Context, id uint64) (*clientv3.MemberRemoveResponse, error) {
	return &clientv3.MemberRemoveResponse{}, c.changeMember(ctx, id, func(etcd *cluster, m *member) error {
		etcd.members = slices.DeleteFunc(etcd.members, func(other *member) bool { return other == m })
		if m.process != nil {
			m.process.exit = "removed"
		}
		return nil
	})
}

func (c *client) MoveLeader(ctx context.Context, id uint64) (*clientv3.MoveLeaderResponse, error) {
	return &clientv3.MoveLeaderResponse{}, c.changeMember(ctx, id, func(etcd *cluster, m *member) error {
		etcd.leader = m
		return nil
	})
}

// keyClient serves the requests of clientv3.KV that a Registry makes.
type keyClient struct {
	pb.KVClient
	client *client
}

func (k keyClient) Range(ctx context.Context, request *pb.RangeRequest, _ ...grpc.CallOption) (response *pb.RangeResponse, _ error) {
	err := k.client.read(ctx, func(etcd *cluster) error {
		response = etcd.keys.get(request)
		return nil
	})
	return response, err
}

func (k keyClient) Txn(ctx context.Context, request *pb.TxnRequest, _ ...grpc.CallOption) (response *pb.TxnResponse, _ error) {
	err := k.client.write(ctx, func(etcd *cluster) (err error) {
		response, err = etcd.keys.transact(request)
		return err
	})
	return response, err
}

func (k keyClient) DeleteRange(ctx context.Context, request *pb.DeleteRangeRequest, _ ...grpc.CallOption) (*pb.DeleteRangeResponse, error) {
	deletion := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: request}}
	_, err := k.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{deletion}})
	return &pb.DeleteRangeResponse{}, err
}
