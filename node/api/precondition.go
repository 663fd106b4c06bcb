package api

import "net/http"

// IfHardwareHeader has the VM.HardwareRevision on which a request about a guest is based. Disks and NICs are addressed by names that
// come back, and lists are replaced whole, so an outdated request could delete another disk or restore a removed rule.
const IfHardwareHeader = "Vmctl-If-Hardware"

// checkHardware refuses a request whose IfHardwareHeader is outdated. It runs on the guest's owner.
func (b *Backend) checkHardware(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		expected := r.Header.Get(IfHardwareHeader)
		if expected == "" {
			next(w, r)
			return
		}

		v, err := b.Viewer.Show(r.Context(), r.PathValue("vm"))
		if err == nil && v.HardwareRevision != expected {
			err = Errorf(Conflict, "change %s: somebody has changed its hardware, its firewall or its pending changes in the meantime", v.Name).
				WithHint("Nothing was done. Look at its settings again.")
		}
		if err != nil {
			b.writeError(w, r, err)
			return
		}
		next(w, r)
	}
}
