package storage

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/model"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/vm/disk"
	"vmctl/vm/redact"
)

// ImageConnPurpose identifies the connections on which a node copies another's image.
const ImageConnPurpose = "images"

// ImageLibrary finds images on all nodes, and copies them to this one. It implements api.ImageLibrary.
type ImageLibrary struct {
	service.Base
	cache *ImageCache
}

// NewImageLibrary returns an ImageLibrary.
func NewImageLibrary(base service.Base, cache *ImageCache) *ImageLibrary {
	return &ImageLibrary{Base: base, cache: cache}
}

// AllImages lists the images of the nodes that answer.
func (l *ImageLibrary) AllImages(ctx context.Context) ([]api.Image, error) {
	images, _, err := l.survey(ctx)
	return images, err
}

func (l *ImageLibrary) survey(ctx context.Context) (images []api.Image, silent []string, err error) {
	images, err = l.cache.ListImages(ctx)
	if err != nil {
		return nil, nil, err
	}
	for i := range images {
		images[i].Node = l.Node
	}

	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, node := range l.Peers.Names() {
		wg.Go(func() {
			theirs, err := peerapi.Call(ctx, l.Peers, node, (*api.Client).Images)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				silent = append(silent, node)
			}
			for _, image := range theirs {
				image.Node = node
				images = append(images, image)
			}
		})
	}
	wg.Wait()

	slices.Sort(silent)
	slices.SortStableFunc(images, func(a, b api.Image) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Node, b.Node)) })
	return images, silent, nil
}

// FindImage returns the newest image of that name, preferably on this node.
func (l *ImageLibrary) FindImage(ctx context.Context, name string) (api.Image, error) {
	images, silent, err := l.survey(ctx)
	if err != nil {
		return api.Image{}, err
	}

	images = slices.DeleteFunc(images, func(image api.Image) bool { return !image.HasName(name) })
	if len(images) > 0 {
		return chooseImage(images, l.Node)
	}

	const hint = "`vmctl image ls` lists the images, and `vmctl image upload FILE` adds one."
	missing := api.Errorf(api.NotFound, "no image is named %.200q", name)
	if len(silent) > 0 {
		return api.Image{}, missing.WithHint(hint+" These nodes do not answer, and may have it: %s.", strings.Join(silent, ", "))
	}
	return api.Image{}, missing.WithHint(hint).WithCause(model.CauseNoImage)
}

// chooseImage chooses among images of one name. Those from different sources are not versions of each other.
func chooseImage(images []api.Image, self string) (api.Image, error) {
	newest := slices.MaxFunc(images, func(a, b api.Image) int { return a.Fetched.Compare(b.Fetched.Time) })
	chosen := newest
	for _, image := range images {
		hasSameSum := image.Checksum != "" && image.Checksum == newest.Checksum
		if image.URL != newest.URL && !hasSameSum {
			return api.Image{}, api.Errorf(api.Conflict, "two images are named %s: %s on node %s, and %s on node %s",
				image.Name, redact.URL(image.URL), image.Node, redact.URL(newest.URL), newest.Node).
				WithHint("Give the URL or the path of one, or remove the other with `vmctl image rm URL --nodes all`.")
		}
		if image.Node == self && (hasSameSum || image.Fetched.UnixMilli() == newest.Fetched.UnixMilli()) {
			chosen = image
		}
	}
	return chosen, nil
}

// CopyImage copies another node's image to this one, and returns its path here.
func (l *ImageLibrary) CopyImage(ctx context.Context, image api.Image, guestName string, allowUnencrypted bool) (string, error) {
	user, _ := l.Guests.LookupSpec(guestName)
	if l.Peers.WouldLoseEncryption(image.Node) && !allowUnencrypted && !user.Protection.AllowUnencrypted {
		return "", api.Errorf(api.Unsafe, "copy the image %s: node %s has it on encrypted storage, and node %s is not known to be encrypted",
			image.Name, image.Node, l.Node).
			WithHint("Use it on node %s, upload it to node %s, or give its guest --allow-unencrypted with `vmctl vm create`, `vmctl vm set` or `vmctl import`.",
				image.Node, l.Node)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	entry := disk.DownloadedImage{Name: image.Name, URL: image.URL, Path: image.Path, Checksum: image.Checksum, Fetched: image.Fetched.Time, Bytes: image.Bytes}
	entry, err := l.cache.DownloadCache.Receive(ctx, entry, func() (io.ReadCloser, error) {
		content, err := l.open(ctx, image)
		return impatientReader{content, cancel}, err
	})
	if err != nil {
		return "", service.Prefixed("copy the image "+image.Name+" from node "+image.Node, service.SpecError(err))
	}
	return entry.Path, nil
}

func (l *ImageLibrary) open(ctx context.Context, image api.Image) (io.ReadCloser, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://vmctl/?"+url.Values{"path": {image.Path}}.Encode(), nil)
	if err != nil {
		return nil, err
	}

	transport := &http.Transport{
		DisableKeepAlives: true, ResponseHeaderTimeout: imageIdleTimeout, DialContext: peerapi.Dialer(l.Peers.DialBulk, image.Node, ImageConnPurpose),
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, api.Errorf(api.Unreachable, "%v", err).
			WithHint("Try again when that node answers, or use `vmctl --node %s image upload FILE`.", l.Node)
	}
	return response.Body, nil
}

// ServeImages sends this node's images on one connection from another node.
func (l *ImageLibrary) ServeImages(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	peerapi.Serve(ctx, conn, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := l.cache.DownloadCache.Send(r.URL.Query().Get("path"), w); err != nil { // the receiver notices that it is short
			l.Log.Warn("cannot send an image", "peer", hello.Node, "error", err)
		}
	}), l.Log)
}

// imageIdleTimeout ends a copy from a node that has stopped sending.
const imageIdleTimeout = time.Minute

type impatientReader struct {
	io.ReadCloser
	cancel context.CancelCauseFunc
}

func (r impatientReader) Read(p []byte) (int, error) {
	timer := time.AfterFunc(imageIdleTimeout, func() { r.cancel(errors.New("the node has stopped sending")) })
	defer timer.Stop()
	return r.ReadCloser.Read(p)
}
