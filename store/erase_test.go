package store

import (
	"bytes"
	"errors"
	"maps"
	"os"
	"strings"
	"testing"
)

func TestEraseFreePages(t *testing.T) {
	db := newTest(t)
	texts := NewTable[string]("texts")
	set := func(key, text string) {
		update(t, db, func(tx *Tx) error {
			_, err := texts.Put(tx, key, strings.Repeat(text, 5000)) // on several pages
			return err
		})
	}
	hasSecret := func() bool {
		content, err := os.ReadFile(db.path)
		if err != nil {
			t.Fatal(err)
		}
		return bytes.Contains(content, []byte("secret"))
	}
	set("kept", "public")
	set("changed", "secret")
	set("changed", "x")
	before := contents(t, db)

	view(t, db, func(*Tx) error {
		if err := db.EraseFreePages(); !errors.Is(err, ErrBusy) || !hasSecret() {
			t.Errorf("pages were erased under a reader (error: %v)", err)
		}
		return nil
	})

	if err := db.EraseFreePages(); err != nil || hasSecret() {
		t.Errorf("the former value remains (error: %v)", err)
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	if !maps.Equal(contents(t, openTest(t, db.path)), before) {
		t.Error("the records have changed")
	}
}
