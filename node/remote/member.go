package remote

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"

	"vmctl/node/api"
)

// Reasons for passing over a host that answers.
var (
	errLeft     = errors.New("it has left the cluster")
	errRejected = errors.New("it does not accept the token") // as after it has joined another cluster
)

// maxClusterBytes limits a host's description of its cluster.
const maxClusterBytes = 1 << 20

// dialMember connects to a host, and checks that it is still in the site's cluster. A host that has left keeps its key and
// its tokens, and would show an empty site.
func (s Site) dialMember(ctx context.Context, host Host) (net.Conn, error) {
	conn, err := s.dialTLS(ctx, host, s.pinCheck(host))
	if err != nil || s.Cluster == "" && len(s.Hosts) == 1 {
		return conn, err
	}
	limited, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	disarm := context.AfterFunc(limited, func() { conn.Close() })
	isReusable, err := s.checkMember(host, conn)
	if !disarm() {
		return nil, limited.Err()
	}
	if err == nil && isReusable {
		return conn, nil
	}
	if conn.Close(); err != nil {
		return nil, err
	}
	return s.dialTLS(ctx, host, s.pinCheck(host))
}

// checkMember asks on the connection itself, which saves a second handshake on a slow link.
func (s Site) checkMember(host Host, conn net.Conn) (isReusable bool, _ error) {
	request, err := http.NewRequest(http.MethodGet, host.URL+"/v1/cluster", nil)
	if err != nil {
		return false, err
	}
	request.Header.Set("Authorization", "Bearer "+s.Token)
	if err := request.Write(conn); err != nil {
		return false, err
	}
	response, err := http.ReadResponse(bufio.NewReader(conn), request)
	if err != nil {
		return false, err
	}
	body, err := io.ReadAll(io.LimitReader(response.Body, maxClusterBytes))
	if err != nil {
		return false, err
	}
	var answer struct {
		api.Cluster
		Error api.Error `json:"error"`
	}
	_ = json.Unmarshal(body, &answer) // a busy host or a proxy may answer otherwise, which proves nothing
	isRemoved := slices.ContainsFunc(answer.Members, func(m api.Member) bool { return m.Name == answer.Self && m.State == api.MemberRemoved })
	switch {
	case response.StatusCode == http.StatusUnauthorized:
		return false, errRejected
	case answer.Error.Code == api.Conflict, isRemoved, answer.ID != "" && s.Cluster != "" && answer.ID != s.Cluster:
		return false, errLeft
	}
	return !response.Close && len(body) < maxClusterBytes, nil
}

func (s Site) reportLeft(hosts []Host) {
	for _, host := range hosts {
		if s.OnHostLeft != nil {
			s.OnHostLeft(fmt.Sprintf("node %s has left the cluster of remote %s; update the remote with `vmctl remote add --replace`", host.Node, s.Name))
		}
	}
}
