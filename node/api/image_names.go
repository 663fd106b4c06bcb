package api

import (
	"context"
	"errors"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// AllImages lists the images of all nodes that answer.
func (c *Client) AllImages(ctx context.Context) (out []Image, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/images?all=true", nil, &out)
}

// IsImageName reports whether text is a name, rather than a path or a URL.
func IsImageName(text string) bool {
	return text != "" && text[0] != '.' && !strings.Contains(text, "/")
}

// HasName also accepts the name of a compressed image without that suffix.
func (i Image) HasName(name string) bool { return i.Name == name || filepath.Base(i.Path) == name }

// ImageFallbackHeader has a URL-encoded path of the request that the user gave as a bare name. If the serving node has no
// such file, it uses the image of that name. Only that node can tell.
const ImageFallbackHeader = "Vmctl-Image-Fallback"

type imageFallbackKey struct{}

// WithImageFallback returns a context whose calls send path in an ImageFallbackHeader.
func WithImageFallback(ctx context.Context, path string) context.Context {
	return context.WithValue(ctx, imageFallbackKey{}, append(slices.Clone(imageFallbacks(ctx)), url.QueryEscape(path)))
}

func imageFallbacks(ctx context.Context) []string {
	paths, _ := ctx.Value(imageFallbackKey{}).([]string)
	return paths
}

// namesImage reports whether a value of the request stands for an image of the library.
func (r request) namesImage(value string) bool {
	fallbacks := parse.List(strings.Join(r.Header.Values(ImageFallbackHeader), ","))
	if !slices.Contains(fallbacks, url.QueryEscape(value)) {
		return IsImageName(value)
	}
	_, err := os.Lstat(value)
	return errors.Is(err, fs.ErrNotExist)
}

// imagePath returns the path on this node for an image's name, and any other value unchanged. A preview copies nothing,
// and gets "" for an image of another node.
func (b *Backend) imagePath(r request, value string, allowUnencrypted bool) (string, error) {
	if !r.namesImage(value) {
		return value, nil
	}

	image, err := b.Library.FindImage(r.Context(), filepath.Base(value))
	switch {
	case err != nil:
		return "", err
	case image.Node == b.Node:
		return image.Path, nil
	case r.Pattern == previewPattern:
		return "", nil
	}
	return b.Library.CopyImage(r.Context(), image, r.guest(), allowUnencrypted)
}

// specImagePath is imagePath for a value of a spec, where a missing file is a usage error.
func (b *Backend) specImagePath(r request, value string, allowUnencrypted bool) (string, error) {
	path, err := b.imagePath(r, value, allowUnencrypted)
	if err == nil || AsError(err).Code != NotFound {
		return path, err
	}

	unknown := AsError(err)
	if IsImageName(value) {
		return "", Errorf(Usage, "%s, and that is not an absolute path", unknown.Message).WithHint("%s", unknown.Hint).WithCause(unknown.Cause)
	}
	return "", Errorf(Usage, "%s: no such file or directory on node %s, and %s", value, b.Node, unknown.Message).WithHint("%s", unknown.Hint).WithCause(unknown.Cause)
}

// readDisk reads a disk from the request body, with a path in place of an image's name.
func (b *Backend) readDisk(r request) (specs.Disk, error) {
	spec, err := readSpecItem(r.Request, "disks")
	if err != nil {
		return specs.Disk{}, err
	}
	disk := spec.Disks[0]
	disk.Image, err = b.specImagePath(r, disk.Image, false)
	return disk, err
}

// readSpec reads a spec or a patch from the request body, with paths in place of the names of images.
func (b *Backend) readSpec(r request) ([]byte, error) {
	body, err := readBody(r.Request)
	if err != nil {
		return nil, err
	}
	spec, err := specs.ParseSpec(body)
	if err != nil || len(spec.Disks)+len(spec.CDROMs) == 0 { // the caller reports the error
		return body, nil
	}
	document, err := parse.OnlyDocument(body)
	if err != nil {
		return nil, err
	}

	changed := false
	disks := document.Field("disks").Items()
	for i, item := range slices.Concat(disks, document.Field("cdroms").Items()) {
		image := item.Field("image").Root()
		isInserted := item.Field("copy").Root().Value != "" && !IsImageName(image.Value)
		if isInserted || image.ShortTag() == "!!null" {
			continue
		}
		path, err := b.specImagePath(r, image.Value, spec.Protection.AllowUnencrypted)
		if err != nil {
			return nil, err
		}
		if path == image.Value {
			continue
		}

		changed = true
		image.SetString(path)
		if path == "" && i < len(disks) && item.Field("size").Root().IsZero() { // the preview has an empty disk instead
			item.Root().Content = append(item.Root().Content, &yaml.Node{Kind: yaml.ScalarNode, Value: "size"}, &yaml.Node{Kind: yaml.ScalarNode, Value: "1G"})
		}
	}
	if !changed {
		return body, nil
	}
	return yaml.Marshal(document.Root())
}
