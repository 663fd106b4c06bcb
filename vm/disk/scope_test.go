package disk

import (
	"errors"
	"testing"
)

func TestWhatAnImageMayName(t *testing.T) {
	const tools = `key() { mkdir -p $(dirname $1); head -c $2 /dev/zero >$1; }
		over() { qemu-img create -q -u -f qcow2 -b $1 -F $2 $3 1M; }
		sealed() { key $1 $2; chmod a-w $1; }
		`
	for _, test := range []struct {
		made, image string
		isAccepted  bool
	}{
		{"sealed .gnupg/secring.gpg 4096; over .gnupg/secring.gpg raw a", "a", false},
		{"sealed private/db.raw 1M; over private/db.raw raw a", "a", false},
		{"sealed .key 4096; over .key raw a", "a", false},
		{"sealed secring.gpg 4096; over secring.gpg raw a", "a", false},
		{"sealed secring.gpg 4096; ln -s secring.gpg b.raw; over b.raw raw a", "a", false},
		{"sealed id 1000; over id raw a", "a", false},
		{`sealed key.der 4096; printf '` + descriptor + `RW 1 FLAT "key.der" 0\n' >a`, "a", false},
		{"sealed db.raw 1M; over db.raw raw web.raw", "web.raw", false},
		{"sealed db.raw 1M; over db.raw raw web.RAW; ln -s web.RAW a", "a", false},
		{"sealed db.raw 1M; over db.raw raw web.raw; chmod a-w web.raw; over web.raw qcow2 a", "a", false},
		{"sealed db.raw 1M; over db.raw raw web-flat.vmdk", "web-flat.vmdk", false},
		{"sealed db.img 1M; over db.img raw web.img; truncate -s 1M web.img", "web.img", false},
		{`sealed db.raw 1M; printf '` + descriptor + `RW 2048 FLAT "db.raw" 0\n' >web.raw`, "web.raw", false},
		{"key kept.raw 1M; over kept.raw raw a", "a", false},
		{"key kept.raw 1M; over kept.raw raw base; chmod a-w base; over base qcow2 a", "a", false},
		{`key kept.raw 1M; printf '` + descriptor + `RW 2048 FLAT "kept.raw" 0\n' >kept.vmdk`, "kept.vmdk", false},
		{`key db-flat.vmdk 1M; printf '` + descriptor + `RW 2048 FLAT "db-flat.vmdk" 0\n' >a.vmdk`, "a.vmdk", false},
		{`key db.raw 1M; ln -s db.raw a-flat.vmdk; printf '` + descriptor + `RW 2048 FLAT "a-flat.vmdk" 0\n' >a.vmdk`, "a.vmdk", false},
		{"qemu-img create -q -f vmdk -o subformat=monolithicFlat a.vmdk 1M", "a.vmdk", true},
		{"qemu-img create -q -f vmdk -o subformat=twoGbMaxExtentSparse a.vmdk 3G", "a.vmdk", true},
		{"sealed base.raw 1M; over base.raw raw a", "a", true},
		{"sealed base 1M; over base raw a", "a", true},
		{`key debian-13.1 510; printf '\125\252' >>debian-13.1; chmod a-w *; over debian-13.1 raw a`, "a", true},
		{"qemu-img create -q -f qcow2 base.1 1M; chmod a-w *; over base.1 qcow2 a", "a", true},
		{"qemu-img create -q -f qcow2 noble.img 1M; truncate -s 1M noble.img", "noble.img", true},
		{"qemu-img create -q -f qcow2 noble.img 1M; chmod a-w *; over noble.img qcow2 web.img", "web.img", true},
	} {
		dir := t.TempDir()
		imageShell(t, dir, tools+test.made)

		_, err := InspectImage(t.Context(), QEMUImg{}, dir+"/"+test.image)
		if (err == nil) != test.isAccepted || (err != nil && !errors.Is(err, ErrForeignFile)) {
			t.Errorf("%s: %v", test.made, err)
		}
	}
}
