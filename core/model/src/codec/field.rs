//! The field GF(2⁸) with the polynomial 0x11D and the generator 2, and small matrices over it.
//! Addition is XOR.
//!
//! # Invariants
//!
//! - [`generator`] returns the same matrix as the `reed-solomon-erasure` crate. The first `k` rows
//!   of the matrix are the identity, and any `k` of its rows form an invertible matrix.
//! - Stored shards depend on the field and the generator matrix, so neither may ever change. Golden
//!   test vectors check this.

use crate::layout::profile::Code;

/// x⁸ + x⁴ + x³ + x² + 1 without its leading term.
const POLYNOMIAL: u8 = 0x1D;

struct Logarithms {
    /// `powers[i]` is 2^i. The table covers two periods, so the sum of two logarithms can index it
    /// without a modulo operation.
    powers: [u8; 510],
    /// The inverse of `powers`. The entry for 0 is unused.
    logs: [u8; 256],
}

const LOGARITHMS: Logarithms = logarithms();

const fn logarithms() -> Logarithms {
    let mut tables = Logarithms {
        powers: [0; 510],
        logs: [0; 256],
    };
    let mut value = 1_u8;
    let mut exponent = 0_u8;
    while exponent < 255 {
        tables.powers[exponent as usize] = value;
        tables.powers[exponent as usize + 255] = value;
        tables.logs[value as usize] = exponent;
        let carry = value & 0x80 != 0;
        value <<= 1;
        if carry {
            value ^= POLYNOMIAL;
        }
        exponent += 1;
    }
    tables
}

/// The product of two field elements.
pub(super) const fn multiply(a: u8, b: u8) -> u8 {
    if a == 0 || b == 0 {
        return 0;
    }
    let tables = &LOGARITHMS;
    tables.powers[tables.logs[a as usize] as usize + tables.logs[b as usize] as usize]
}

/// Returns the multiplicative inverse of `a`, which must not be 0.
fn inverse(a: u8) -> u8 {
    assert!(a != 0, "zero has no inverse");
    let tables = &LOGARITHMS;
    tables.powers[255 - usize::from(tables.logs[usize::from(a)])]
}

fn power(base: u8, exponent: usize) -> u8 {
    (0..exponent).fold(1, |product, _| multiply(product, base))
}

/// The multiplication table: `PRODUCTS[a][b]` is a · b. It occupies 64 KiB, but encoding with one
/// code reads at most `m · k` of its 256-byte rows.
pub(super) static PRODUCTS: [[u8; 256]; 256] = products();

const fn products() -> [[u8; 256]; 256] {
    let mut table = [[0; 256]; 256];
    let mut a = 0;
    while a < 256 {
        let mut b = 0_u8;
        loop {
            table[a][b as usize] = multiply(LOW_BYTES[a], b);
            if b == 255 {
                break;
            }
            b += 1;
        }
        a += 1;
    }
    table
}

/// Maps each index to the same value as a `u8`. This replaces `u8::try_from`, which a `const fn`
/// cannot call.
pub(super) const LOW_BYTES: [u8; 256] = {
    let mut bytes = [0; 256];
    let mut byte = 0_u8;
    while byte < 255 {
        byte += 1;
        bytes[byte as usize] = byte;
    }
    bytes
};

/// A matrix over the field, stored in row-major order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Matrix {
    columns: usize,
    cells: Vec<u8>,
}

impl Matrix {
    /// Creates a matrix whose elements are `cell(row, column)`.
    pub(super) fn from_fn(rows: usize, columns: usize, cell: impl Fn(usize, usize) -> u8) -> Self {
        let cells = (0..rows * columns)
            .map(|index| cell(index / columns, index % columns))
            .collect();
        Self { columns, cells }
    }

    pub(super) fn row(&self, row: usize) -> &[u8] {
        &self.cells[row * self.columns..][..self.columns]
    }

    /// Returns the elements of all rows from `row` onward, in row-major order.
    pub(super) fn rows_from(&self, row: usize) -> &[u8] {
        &self.cells[row * self.columns..]
    }

    /// Returns the matrix that consists of the given rows, in the given order.
    pub(super) fn select(&self, rows: &[usize]) -> Self {
        Self::from_fn(rows.len(), self.columns, |row, column| {
            self.row(rows[row])[column]
        })
    }

    /// Returns the product `row · self`.
    pub(super) fn left_multiplied(&self, row: &[u8]) -> Vec<u8> {
        let cell = |column| {
            row.iter().enumerate().fold(0, |sum, (index, &c)| {
                sum ^ multiply(c, self.row(index)[column])
            })
        };
        (0..self.columns).map(cell).collect()
    }

    /// Computes the inverse by Gauss–Jordan elimination. Returns `None` if the matrix is singular.
    pub(super) fn inverted(&self) -> Option<Self> {
        let size = self.columns;
        assert_eq!(
            self.cells.len(),
            size * size,
            "only square matrices have inverses"
        );
        let mut left: Vec<Vec<u8>> = (0..size).map(|row| self.row(row).to_vec()).collect();
        let mut right: Vec<Vec<u8>> = (0..size)
            .map(|row| (0..size).map(|index| u8::from(index == row)).collect())
            .collect();
        for pivot in 0..size {
            let pivot_row = (pivot..size).find(|&row| left[row][pivot] != 0)?;
            left.swap(pivot, pivot_row);
            right.swap(pivot, pivot_row);
            let scale = inverse(left[pivot][pivot]);
            for cell in left[pivot].iter_mut().chain(&mut right[pivot]) {
                *cell = multiply(*cell, scale);
            }
            let pivot_left = left[pivot].clone();
            let pivot_right = right[pivot].clone();
            for row in (0..size).filter(|&row| row != pivot) {
                let factor = left[row][pivot];
                add_scaled(&mut left[row], factor, &pivot_left);
                add_scaled(&mut right[row], factor, &pivot_right);
            }
        }
        Some(Self {
            columns: size,
            cells: right.concat(),
        })
    }
}

/// Adds `factor · other` to `row`, element by element.
fn add_scaled(row: &mut [u8], factor: u8, other: &[u8]) {
    for (cell, &term) in row.iter_mut().zip(other) {
        *cell ^= multiply(factor, term);
    }
}

/// Returns the `k + m` by `k` generator matrix, which maps the data shards to all shards.
///
/// It is the Vandermonde matrix, whose element in row r and column c is rᶜ, multiplied by the
/// inverse of its top square. The multiplication makes the code systematic: data shards are
/// unchanged.
pub(super) fn generator(code: Code) -> Matrix {
    let total = code.total();
    let data = code.data();
    let vandermonde = Matrix::from_fn(total, data, |row, column| power(LOW_BYTES[row], column));
    let top: Vec<usize> = (0..data).collect();
    let inverse = vandermonde
        .select(&top)
        .inverted()
        .expect("a Vandermonde matrix of distinct points is invertible");
    let rows: Vec<Vec<u8>> = (0..total)
        .map(|row| inverse.left_multiplied(vandermonde.row(row)))
        .collect();
    Matrix::from_fn(total, data, |row, column| rows[row][column])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiplication_matches_reference_crate() {
        for a in 0..=255_u8 {
            for b in 0..=255_u8 {
                let product = multiply(a, b);
                assert_eq!(
                    product,
                    reed_solomon_erasure::galois_8::mul(a, b),
                    "{a} times {b}"
                );
                assert_eq!(product, PRODUCTS[usize::from(a)][usize::from(b)]);
            }
        }
    }

    #[test]
    fn inverses_multiply_to_one() {
        for a in 1..=255 {
            assert_eq!(multiply(a, inverse(a)), 1);
        }
    }

    #[test]
    fn generator_starts_with_identity_matrix() {
        for data in 1..32 {
            let code = Code::new(data, 32 - data).expect("a code may have 32 shards");
            let matrix = generator(code);
            for row in 0..code.data() {
                let identity: Vec<u8> = (0..code.data())
                    .map(|column| u8::from(column == row))
                    .collect();
                assert_eq!(matrix.row(row), identity);
            }
        }
    }

    #[test]
    fn singular_matrix_has_no_inverse() {
        assert_eq!(Matrix::from_fn(2, 2, |_, _| 7).inverted(), None);
    }
}
