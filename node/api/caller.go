package api

import (
	"context"
	"net/http"
	"net/url"
)

// callerHeader is the HTTP header that says on whose behalf a request is made (a Caller). An agent
// trusts the whole header if its own web console or another node sent it. From any other client it
// accepts only Caller.SudoUser.
const callerHeader = "Vmctl-Caller"

// Caller identifies who requested a change.
type Caller struct {
	User     string      // Unix user or web console account; empty if an agent makes the call itself
	SudoUser string      // user who ran sudo or doas, taken from the command's environment
	Login    string      // user of the login session (the kernel's loginuid), if different from User
	Address  string      // address of a web console client; empty for the agent's socket
	Role     AccountRole // of a web console account; empty for all others, who may do everything
}

// Forbidden is the code of an error about a caller's role.
const Forbidden Code = "forbidden"

// RequireAdmin refuses an effect that needs a higher role than its route does.
func RequireAdmin(ctx context.Context, effect string) error {
	if c, _ := ctx.Value(callerKey{}).(Caller); c.Role != "" && !c.Role.May(Administer) {
		return Errorf(Forbidden, "%s, which needs the role admin", effect)
	}
	return nil
}

type callerKey struct{}

// WithCaller returns a context whose API calls are made on behalf of c.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// SetCaller adds the caller stored in ctx, if any, to a request header.
func SetCaller(ctx context.Context, header http.Header) {
	if c, ok := ctx.Value(callerKey{}).(Caller); ok {
		c.set(header)
	}
}

func (c Caller) set(header http.Header) {
	if header.Del(callerHeader); c != (Caller{}) {
		values := url.Values{"user": {c.User}, "sudo": {c.SudoUser}, "login": {c.Login}, "address": {c.Address}, "role": {string(c.Role)}}
		header.Set(callerHeader, values.Encode())
	}
}

// ClaimedCaller returns the caller that a request header names. The result is not verified.
func ClaimedCaller(header http.Header) Caller {
	v, _ := url.ParseQuery(header.Get(callerHeader)) // if the header is malformed, use the fields that could be parsed
	return Caller{User: v.Get("user"), SudoUser: v.Get("sudo"), Login: v.Get("login"), Address: v.Get("address"), Role: AccountRole(v.Get("role"))}
}
