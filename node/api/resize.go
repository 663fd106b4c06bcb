package api

import (
	"context"
	"net/http"
	"net/url"
)

// DiskResizer enlarges disks.
type DiskResizer interface {
	// ResizeDisk enlarges a guest's disk. size is either the new size, such as "20G", or an
	// increment, such as "+5G". force skips the free space check.
	ResizeDisk(ctx context.Context, name, disk, size string, force bool) (VM, error)
}

type resizeRequest struct {
	Size string `json:"size"`
}

func (b *Backend) resizeDisk(r request, in resizeRequest) (VM, error) {
	return b.Resizer.ResizeDisk(r.Context(), r.guest(), r.PathValue("disk"), in.Size, r.flag("force"))
}

// ResizeDisk enlarges a guest's disk, either to a size such as "20G" or by an increment such as
// "+5G".
func (c *Client) ResizeDisk(ctx context.Context, guestName, diskName, sizeOrIncrement string) (out VM, err error) {
	rest := "/disks/" + url.PathEscape(diskName) + "/resize" + c.query(nil)
	if diskName == "" || diskName == "." || diskName == ".." { // in a URL path, such a name would address a different API call
		return out, Errorf(NotFound, "%s has no disk %q", guestName, diskName)
	}
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, rest, map[string]string{"size": sizeOrIncrement}, &out)
}
