package audit

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/user"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
)

// origin identifies a caller and the route by which the call reached this agent.
type origin struct {
	api.Caller
	peer string // node that forwarded the call; empty for a direct call
}

// String describes the caller, for use as the subject of an event message.
func (o origin) String() string {
	var also []string
	if o.SudoUser != "" {
		also = append(also, "sudo user "+o.SudoUser)
	}
	if o.Login != "" && o.Login != o.SudoUser {
		also = append(also, "logged in as "+o.Login)
	}
	switch {
	case o.User == "" && o.peer != "":
		return "the agent of node " + o.peer
	case o.User == "":
		return "the agent"
	case len(also) > 0:
		return o.User + " (" + strings.Join(also, ", ") + ")"
	}
	return o.User
}

// location returns a phrase such as " on this host" that says where the call came from.
func (o origin) location() string {
	switch {
	case o.User == "":
		return ""
	case o.Address != "" && o.peer != "":
		return " from " + o.Address + " through node " + o.peer
	case o.Address != "":
		return " from " + o.Address
	case o.peer != "":
		return " on node " + o.peer
	}
	return " on this host"
}

// rateLimitKey returns the key by which the caller's audit events are rate-limited. The key
// excludes the source port and the sudo user, because a client could vary both to evade the limit.
func (o origin) rateLimitKey() string {
	host, _, _ := net.SplitHostPort(o.Address)
	return strings.TrimSpace(o.User + " " + host + " " + o.peer)
}

func (o origin) detail() (pairs []string) {
	for _, p := range [][2]string{{"user", o.User}, {"sudo_user", o.SudoUser}, {"login_user", o.Login}, {"address", o.Address}, {"forwarded_by", o.peer}} {
		if p[1] != "" {
			pairs = append(pairs, p[0], p[1])
		}
	}
	return pairs
}

func sanitizedCaller(r *http.Request) api.Caller {
	c := api.ClaimedCaller(r.Header)
	return api.Caller{
		User: sanitize(c.User, maxNameLen), SudoUser: sanitize(c.SudoUser, maxNameLen),
		Login: sanitize(c.Login, maxNameLen), Address: sanitize(c.Address, maxNameLen), Role: c.Role,
	}
}

type credentialsKey struct{}

// WithSocketCredentials is the http.Server.ConnContext hook for the agent's socket. It
// stores the client's SO_PEERCRED credentials in the context.
func WithSocketCredentials(ctx context.Context, conn net.Conn) context.Context {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return ctx
	}
	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { // without credentials the caller is "unknown"
			if cred, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
				ctx = context.WithValue(ctx, credentialsKey{}, cred)
			}
		})
	}
	return ctx
}

// localCaller identifies a client of the agent's socket. If the client is the agent's own process,
// localCaller trusts the user that the request header names: that client is the web console, which
// has authenticated the user.
func localCaller(r *http.Request) api.Caller {
	claim := sanitizedCaller(r)
	cred, ok := r.Context().Value(credentialsKey{}).(*unix.Ucred)
	if !ok {
		return api.Caller{User: "unknown", SudoUser: claim.SudoUser}
	}
	if int(cred.Pid) == os.Getpid() {
		return claim
	}
	c := api.Caller{User: userName(cred.Uid), SudoUser: claim.SudoUser}
	const unset = 1<<32 - 1
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/loginuid", cred.Pid)) // not every kernel provides loginuid
	if uid, err := strconv.ParseUint(string(text), 10, 32); err == nil && uid != unset && uint32(uid) != cred.Uid {
		c.Login = userName(uint32(uid))
	}
	return c
}

// userName returns the name of a user of this host, or "uid N".
func userName(uid uint32) string {
	id := strconv.FormatUint(uint64(uid), 10)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return "uid " + id
}
