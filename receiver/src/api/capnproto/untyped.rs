//! Structs whose fields are addressed by position, in place of code that is generated from a schema.

use capnp::{
    introspect::{Introspect, Type, TypeVariant},
    primitive_list,
    private::layout::{PointerBuilder, PointerReader, PrimitiveElement, StructBuilder, StructReader, StructSize},
    struct_list,
    traits::{
        FromPointerBuilder, FromPointerReader, HasStructSize, IntoInternalStructReader, OwnedStruct, SetterInput,
    },
};

/// The list element type for structs whose fields are addressed by position.
pub(super) struct Untyped;

/// A struct being read. Data fields are addressed by byte offset. Fields beyond the struct's end read as zero, and
/// pointers as null.
#[derive(Clone, Copy)]
pub(super) struct Struct<'a>(StructReader<'a>);

/// A struct that is being written, with room for two data words and four pointers.
pub(super) struct NewStruct<'a>(pub(super) StructBuilder<'a>);

impl<'a> Struct<'a> {
    pub(super) fn has(self, pointer: usize) -> bool {
        !self.0.get_pointer_field(pointer).is_null()
    }

    pub(super) fn get<T: FromPointerReader<'a>>(self, pointer: usize) -> capnp::Result<T> {
        T::get_from_pointer(&self.0.get_pointer_field(pointer), None)
    }

    pub(super) fn structs(self, pointer: usize) -> capnp::Result<impl Iterator<Item = Self>> {
        Ok(self.get::<struct_list::Reader<Untyped>>(pointer)?.into_iter())
    }

    pub(super) fn numbers<T: PrimitiveElement>(self, pointer: usize) -> capnp::Result<primitive_list::Reader<'a, T>> {
        self.get(pointer)
    }

    pub(super) fn u16(self, offset: usize) -> u16 {
        self.0.get_data_field(offset / 2)
    }

    pub(super) fn u32(self, offset: usize) -> u32 {
        self.0.get_data_field(offset / 4)
    }

    pub(super) fn u64(self, offset: usize) -> u64 {
        self.0.get_data_field(offset / 8)
    }
}

impl Introspect for Untyped {
    fn introspect() -> Type {
        TypeVariant::AnyPointer.into()
    }
}

impl OwnedStruct for Untyped {
    type Reader<'a> = Struct<'a>;
    type Builder<'a> = NewStruct<'a>;
}

impl<'a> From<StructReader<'a>> for Struct<'a> {
    fn from(reader: StructReader<'a>) -> Self {
        Self(reader)
    }
}

impl<'a> IntoInternalStructReader<'a> for Struct<'a> {
    fn into_internal_struct_reader(self) -> StructReader<'a> {
        self.0
    }
}

impl<'a> FromPointerReader<'a> for Struct<'a> {
    fn get_from_pointer(reader: &PointerReader<'a>, default: Option<&'a [capnp::Word]>) -> capnp::Result<Self> {
        reader.get_struct(default).map(Self)
    }
}

impl SetterInput<Untyped> for Struct<'_> {
    fn set_pointer_builder(mut builder: PointerBuilder<'_>, input: Self, canonicalize: bool) -> capnp::Result<()> {
        builder.set_struct(&input.0, canonicalize)
    }
}

impl<'a> From<StructBuilder<'a>> for NewStruct<'a> {
    fn from(builder: StructBuilder<'a>) -> Self {
        Self(builder)
    }
}

impl HasStructSize for NewStruct<'_> {
    const STRUCT_SIZE: StructSize = StructSize { data: 2, pointers: 4 };
}

impl<'a> FromPointerBuilder<'a> for NewStruct<'a> {
    fn init_pointer(builder: PointerBuilder<'a>, _length: u32) -> Self {
        Self(builder.init_struct(Self::STRUCT_SIZE))
    }

    fn get_from_pointer(builder: PointerBuilder<'a>, default: Option<&'a [capnp::Word]>) -> capnp::Result<Self> {
        builder.get_struct(Self::STRUCT_SIZE, default).map(Self)
    }
}
