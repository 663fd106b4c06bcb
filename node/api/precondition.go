package api

import (
	"context"
	"net/http"
	"net/url"
	"strconv"

	"vmctl/node/operation"
)

// IfGuestHeader has what a request assumes about its guest, as a URL query: its name, run and revision as in VM, or exists=false.
// Names pass to other guests, disks and NICs, and lists are replaced whole, so an outdated request could do what nobody has asked for.
const IfGuestHeader = "Vmctl-If-Guest"

// guestConditions are the keys of IfGuestHeader.
var guestConditions = []struct {
	key, change string
	valueOf     func(VM) string
}{
	{"exists", "it has been created", func(VM) string { return "true" }},
	{"name", "it has been renamed", func(v VM) string { return v.Name }},
	{"run", "it has been started or stopped", func(v VM) string { return strconv.FormatBool(v.Run) }},
	{"revision", "somebody has changed its settings", func(v VM) string { return v.Revision }},
}

// checkGuest refuses a request whose IfGuestHeader is outdated.
func (b *Backend) checkGuest(ctx context.Context, r *http.Request) error {
	header := r.Header.Get(IfGuestHeader)
	if header == "" {
		return nil
	}
	expected, err := url.ParseQuery(header)
	if err != nil {
		return Errorf(Usage, "read the header %s: %v", IfGuestHeader, err)
	}

	v, err := b.Viewer.Show(ctx, r.PathValue("vm"))
	if err != nil {
		if AsError(err).Code == NotFound && expected.Get("exists") == "false" {
			return nil
		}
		return err
	}

	for _, condition := range guestConditions {
		value := expected.Get(condition.key)
		if value != "" && value != condition.valueOf(v) {
			return Errorf(Conflict, "act on %s: %s in the meantime", v.Name, condition.change).WithHint("Nothing was done. Look at the guest again.")
		}
		expected.Del(condition.key)
	}
	if len(expected) > 0 {
		return Errorf(Usage, "read the header %s: use only name, run, revision and exists", IfGuestHeader)
	}
	return nil
}

// ifGuestFits checks a request on the node that serves it. An edit may still have to wait for another one, so it is
// checked again in its turn.
func (b *Backend) ifGuestFits(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		err := b.checkGuest(r.Context(), r)
		if err != nil {
			b.writeError(w, r, err)
			return
		}

		ctx := r.Context()
		expected, _ := url.ParseQuery(r.Header.Get(IfGuestHeader)) // checkGuest has parsed it
		if expected.Get("revision") != "" {
			ctx = operation.WithCondition(ctx, func() error { return b.checkGuest(context.WithoutCancel(r.Context()), r) })
		}
		next(w, r.WithContext(ctx))
	}
}
